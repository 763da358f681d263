// AttachServer: the Unix socket at which trainers attach. Used on the executor's thread.
#pragma once

#include <sys/types.h>

#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <string>

#include "absl/status/status.h"
#include "absl/strings/string_view.h"
#include "absl/time/time.h"
#include "absl/types/span.h"
#include "daemon/core/base/ids.h"
#include "daemon/mem/file_descriptor.h"
#include "daemon/runtime/attach/attach_listener.h"
#include "daemon/runtime/attach/attach_policy.h"
#include "daemon/runtime/attach/message_reader.h"
#include "daemon/runtime/attach/message_writer.h"
#include "daemon/runtime/loop/executor.h"
#include "daemon/runtime/loop/timer.h"
#include "proto/attach.h"
#include "proto/bulk.h"
#include "proto/collective.h"
#include "proto/mail.h"
#include "proto/steering.h"
#include "proto/transfer.h"

namespace weightmesh {

// Receives the messages of trainers. Called from the executor's loop, never from inside a method of
// the server, so it may call every method of the server.
class AttachHandler {
 public:
  virtual ~AttachHandler() = default;
  // A trainer asks to attach. `id` is new. The request is decoded, but its values are not checked.
  // Answer with SendArena, then any number of SendProgress, then SendReply; or refuse with
  // SendReply at once.
  virtual void OnAttach(AttachId id, attach::AttachRequest request) = 0;
  // The trainer can use the arena. A wrong trainer may send this at any time, and more than once.
  virtual void OnArenaReady(AttachId id) = 0;
  // The trainer sets the blob for replicas that join.
  virtual void OnBlob(AttachId id, std::string blob) = 0;
  // The trainer asks for the blob of the others. Answer with SendBlob.
  virtual void OnBlobRequest(AttachId id) = 0;
  // The trainer tells of its checkpoints and its plan.
  virtual void OnTrainerReport(AttachId id, steering::Report report) = 0;
  // The trainer leaves in order. Answer with SendLeaveReply. Called at most once for each id.
  virtual void OnLeave(AttachId id) = 0;
  // In place of OnAttach: the connection is for a transfer. Its reports follow.
  virtual void OnTransfer(AttachId id, transfer::Request request) = 0;
  virtual void OnReport(AttachId id, transfer::Report report) = 0;
  // The same for a mailbox.
  virtual void OnMailbox(AttachId id, const mail::Request& request) = 0;
  virtual void OnNotes(AttachId id, std::vector<mail::Note> notes) = 0;
  virtual void OnMailReport(AttachId id, const mail::Report& report) = 0;
  // The same for a --ddp member, whose first request is kEnter.
  virtual void OnAgentRequest(AttachId id, collective::Request request) = 0;
  // The same for the window of a --ddp rank.
  virtual void OnBulk(AttachId id) = 0;
  virtual void OnBulkNotes(AttachId id, std::vector<bulk::Note> notes) = 0;
  // The attachment has ended: the trainer is gone, has violated the protocol, or does not read.
  // Called exactly once for each OnAttach, unless Close was called before. `reason` is for the log.
  virtual void OnClosed(AttachId id, absl::string_view reason) = 0;
  // A connection was refused before it became an attachment. For the log.
  virtual void OnRefused(absl::string_view reason) = 0;
};

struct AttachServerOptions {
  std::string release;  // of this daemon, for the error to a trainer of another one
  std::string socket_path;
  // Members of this group may attach, too.
  std::optional<AttachGroup> group;
  // Most connected trainers; more are refused with kLimit.
  uint32_t attach_sockets_max = 256;
  // Most bytes of attach requests that the server receives at once, on all connections together.
  uint64_t receiving_bytes_max = 256u << 20;
  // How long a trainer may take to send its request, and a refused one to read the reason.
  absl::Duration hello_timeout = absl::Seconds(5);
};

class AttachServer {
 public:
  // `executor` and `handler` must outlive the server.
  AttachServer(AttachServerOptions options, Executor* executor, AttachHandler* handler);
  // Closes every connection without OnClosed, and removes the socket.
  ~AttachServer();
  AttachServer(const AttachServer&) = delete;
  AttachServer& operator=(const AttachServer&) = delete;

  // Begins to listen; errors as for AttachListener::Listen. Called once.
  // `listener`: a socket that listens already, to which trainers may have connected; null: the
  // server makes one.
  absl::Status Start(std::unique_ptr<AttachListener> listener = nullptr);

  // The Send methods do not block: bytes that the socket does not take are sent later. If more than
  // MessageWriter::kUnsentBytesMax wait, the attachment ends. They ignore an id that is gone.
  void SendProgress(AttachId id, absl::string_view text);
  // `descriptors` are in the order of attach.h. Duplicates them before it returns.
  void SendArena(AttachId id, const attach::ArenaOffer& offer, absl::Span<const int> descriptors);
  // After a code other than kOk the caller must call Close.
  void SendReply(AttachId id, const attach::AttachReply& reply);
  void SendLeaveReply(AttachId id);
  void SendBlob(AttachId id, absl::string_view blob);
  void SendTask(AttachId id, const transfer::Task& task);
  void SendRows(AttachId id, attach::MessageType type, absl::string_view rows) {
    Send(id, type, rows, {});
  }
  void SendAgentAnswer(AttachId id, const collective::Answer& answer);

  // Ends the attachment; there are no more callbacks for `id`. The socket closes when the trainer
  // has read all messages, at the latest after hello_timeout.
  void Close(AttachId id);

  // Ends the attachment at once; OnClosed follows, with `reason`.
  void Cut(AttachId id, std::string reason);

  // Accepted sockets that are still open.
  size_t connections() const { return connections_.size(); }

 private:
  enum class Stage {
    kHello,      // the trainer must send its attach request before the deadline
    kAttached,   // the handler knows it
    kTransfer,   // the handler knows it as a transfer
    kMailbox,    // or as a mailbox
    kAgent,      // or as a --ddp member
    kBulk,       // or as the window of a --ddp rank
    kLeaving,    // the handler knows that it leaves
    kLingering,  // ended: the trainer reads the last messages, before the deadline
  };
  struct Connection {
    FileDescriptor socket;
    Stage stage = Stage::kHello;
    absl::Time deadline = absl::InfiniteFuture();
    uint64_t announced_bytes = 0;  // part of receiving_bytes_
    uint32_t events = 0;           // the executor watches for these
    MessageReader reader;
    MessageWriter writer;
    std::string broken;  // not empty: the connection must close, for this reason
  };

  // Makes `listener` the one at which trainers connect.
  absl::Status Use(std::unique_ptr<AttachListener> listener);
  void UnwatchListener();
  void RestoreSocket();

  void OnConnecting();
  void PauseAccepting();
  void Admit(FileDescriptor socket);

  void OnEvents(AttachId id, uint32_t events);
  void Receive(AttachId id);
  void OnHeader(AttachId id, Connection* connection);
  void OnFault(AttachId id, Connection* connection);
  void OnMessage(AttachId id, Connection* connection);
  void OnLaterMessage(AttachId id, Connection* connection, std::string payload);
  // attach_server_sides.cc: connections that are no replica.
  void OnAgentMessage(AttachId id, Connection* connection, const std::string& payload);
  void OnBulkMessage(AttachId id, Connection* connection, const std::string& payload);
  void OnMailMessage(AttachId id, Connection* connection, const std::string& payload);
  void OnTransferMessage(AttachId id, Connection* connection, const std::string& payload);

  void Send(AttachId id, attach::MessageType type, absl::string_view payload,
            absl::Span<const int> descriptors);
  void Flush(Connection* connection);
  // Shuts the socket down; the loop then ends the connection, for `reason`.
  void Break(Connection* connection, std::string reason);
  // Breaks the connection. If the daemon has run out of something, tells the trainer first.
  void FailToSend(Connection* connection, const absl::Status& reason);
  // Sends the reason, then lingers.
  void Refuse(AttachId id, Connection* connection, attach::ReplyCode code, std::string message);
  void Linger(Connection* connection);
  void Forget(AttachId id, absl::string_view reason);

  Connection* Find(AttachId id);
  void OnTimer();
  void ResetTimer();

  const AttachServerOptions options_;
  Executor* const executor_;
  AttachHandler* const handler_;
  std::unique_ptr<AttachListener> listener_;
  std::unique_ptr<Timer> timer_;
  absl::Time accept_again_ = absl::InfiniteFuture();  // finite while accepting is paused
  absl::Time restore_at_ = absl::InfiniteFuture();    // finite while the socket's file may be gone
  std::string restore_failure_;                       // the last logged one
  std::map<AttachId, Connection> connections_;
  uint64_t next_id_ = 1;
  uint64_t receiving_bytes_ = 0;
};

}  // namespace weightmesh
