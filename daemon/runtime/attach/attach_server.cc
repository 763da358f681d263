// Connections of trainers: which messages each stage allows, and when a connection closes.
#include "daemon/runtime/attach/attach_server.h"

#include <spdlog/spdlog.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>
#include <utility>

#include "absl/strings/str_cat.h"

namespace weightmesh {

using attach::MessageType;
using attach::ReplyCode;

namespace {

// Bytes to read from one connection before the next one has its turn.
constexpr size_t kReadBytes = 64 * 1024;
// Connections beyond attach_sockets_max that may stay open until the trainer has read the refusal.
constexpr size_t kRefusalsMax = 16;
// How long the server accepts nothing if it has no descriptor even for a refusal. Meanwhile
// trainers wait in the kernel's queue.
constexpr absl::Duration kAcceptPause = absl::Milliseconds(250);
// A deleted socket is made again after this time, so that a removal of its folder can finish.
constexpr absl::Duration kRestorePause = absl::Milliseconds(500);

// Sends a refusal if the socket takes it at once. The trainer can read it even after a close.
void SendLimitReached(absl::string_view reason, int socket, MessageWriter* writer) {
  attach::AttachReply reply;
  reply.code = ReplyCode::kLimit;
  reply.message = std::string(reason);
  if (writer->Add(MessageType::kAttachReply, attach::Encode(reply), {}).ok()) {
    writer->Flush(socket).IgnoreError();
  }
}

// Whether an attached trainer may send this message.
bool MayFollowAttach(MessageType type, uint32_t payload_bytes) {
  if (type == MessageType::kBlob) return payload_bytes <= attach::kBlobBytesMax;
  if (type == MessageType::kTrainerReport) return payload_bytes <= steering::kReportBytesMax;
  return (type == MessageType::kArenaReady || type == MessageType::kBlobRequest ||
          type == MessageType::kLeave) &&
         payload_bytes == 0;
}

}  // namespace

AttachServer::AttachServer(AttachServerOptions options, Executor* executor, AttachHandler* handler)
    : options_(std::move(options)), executor_(executor), handler_(handler) {}

AttachServer::~AttachServer() {
  for (auto& [id, connection] : connections_) executor_->Unwatch(connection.socket.get());
  UnwatchListener();
}

absl::Status AttachServer::Start(std::unique_ptr<AttachListener> listener) {
  if (listener == nullptr) {
    auto made = AttachListener::Listen(options_.socket_path, options_.group);
    if (!made.ok()) return made.status();
    listener = *std::move(made);
  }
  absl::StatusOr<std::unique_ptr<Timer>> timer = Timer::Create(executor_, [this] { OnTimer(); });
  if (!timer.ok()) return timer.status();
  timer_ = *std::move(timer);
  return Use(std::move(listener));
}

absl::Status AttachServer::Use(std::unique_ptr<AttachListener> listener) {
  const int fd = listener->descriptor();
  if (absl::Status watched = executor_->Watch(fd, EPOLLIN, [this](uint32_t) { OnConnecting(); });
      !watched.ok()) {
    return watched;
  }
  UnwatchListener();
  listener_ = std::move(listener);
  if (listener_->changes() < 0) return absl::OkStatus();
  return executor_->Watch(listener_->changes(), EPOLLIN | EPOLLET, [this](uint32_t) {
    restore_at_ = std::min(restore_at_, Executor::Now() + kRestorePause);
    ResetTimer();
  });
}

void AttachServer::UnwatchListener() {
  if (listener_ == nullptr) return;
  executor_->Unwatch(listener_->descriptor());
  if (listener_->changes() >= 0) executor_->Unwatch(listener_->changes());
}

void AttachServer::RestoreSocket() {
  restore_at_ = absl::InfiniteFuture();
  absl::StatusOr<std::unique_ptr<AttachListener>> next = listener_->ListenAgainIfDeleted();
  if (next.ok() && *next == nullptr) return;
  const absl::Status restored = next.ok() ? Use(*std::move(next)) : next.status();
  const std::string failure(restored.message());
  if (restored.ok()) {
    spdlog::warn("the attach socket {} was deleted; the daemon has made it again",
                 options_.socket_path);
  } else {
    restore_at_ = Executor::Now() + kRestorePause;
    if (failure != restore_failure_) spdlog::error("the attach socket was deleted: {}", failure);
  }
  restore_failure_ = failure;
}

// --- connecting ---

void AttachServer::OnConnecting() {
  // Accepts one; the loop calls again while others wait.
  absl::StatusOr<FileDescriptor> socket = listener_->Accept();
  if (socket.ok()) return Admit(*std::move(socket));
  if (absl::IsUnavailable(socket.status())) return;
  const absl::string_view reason = socket.status().message();
  const bool is_told = listener_->AcceptToRefuse([reason](int accepted) {
    MessageWriter writer;
    SendLimitReached(reason, accepted, &writer);
  });
  if (!is_told) PauseAccepting();
  handler_->OnRefused(reason);
}

void AttachServer::PauseAccepting() {
  executor_->ChangeEvents(listener_->descriptor(), 0);
  accept_again_ = Executor::Now() + kAcceptPause;
  ResetTimer();
}

void AttachServer::Admit(FileDescriptor socket) {
  if (connections_.size() >= options_.attach_sockets_max + kRefusalsMax) {
    return handler_->OnRefused("too many refused trainers are still connected");
  }
  const int fd = socket.get();
  const absl::StatusOr<AttachPeer> peer = PeerOf(fd);
  if (!peer.ok()) return handler_->OnRefused(peer.status().message());

  const AttachId id{next_id_++};
  if (absl::Status watched =
          executor_->Watch(fd, EPOLLIN, [this, id](uint32_t events) { OnEvents(id, events); });
      !watched.ok()) {
    MessageWriter writer;
    SendLimitReached(watched.message(), fd, &writer);
    return handler_->OnRefused(watched.message());
  }
  Connection& connection = connections_[id];
  connection.socket = std::move(socket);
  connection.events = EPOLLIN;
  connection.deadline = Executor::Now() + options_.hello_timeout;
  if (absl::Status allowed = CheckPeer(*peer, ::geteuid(), options_.group); !allowed.ok()) {
    Refuse(id, &connection, ReplyCode::kInvalid, std::string(allowed.message()));
  } else if (connections_.size() > options_.attach_sockets_max) {
    Refuse(id, &connection, ReplyCode::kLimit,
           absl::StrCat("this daemon serves ", options_.attach_sockets_max,
                        " attach sockets at once; attach to another node's daemon, or end some "
                        "trainers"));
  }
  ResetTimer();
}

// --- receiving ---

void AttachServer::OnEvents(AttachId id, uint32_t events) {
  Connection* connection = Find(id);
  if (connection == nullptr) return;
  if ((events & EPOLLOUT) != 0) Flush(connection);
  if ((events & (EPOLLIN | EPOLLHUP | EPOLLERR)) != 0) Receive(id);
}

void AttachServer::Receive(AttachId id) {
  Connection* const connection = Find(id);
  std::array<char, kReadBytes> buffer;
  const ssize_t got = ::recv(connection->socket.get(), buffer.data(), buffer.size(), MSG_DONTWAIT);
  if (got < 0) {
    if (errno == EAGAIN || errno == EINTR) return;
    return Forget(id, absl::StrCat("its attach socket failed: ", std::strerror(errno)));
  }
  if (got == 0) {
    return Forget(id, connection->broken.empty() ? "it closed its attach socket"
                                                 : std::string(connection->broken));
  }
  absl::string_view bytes(buffer.data(), static_cast<size_t>(got));
  while (!bytes.empty()) {
    MessageReader& reader = connection->reader;
    // After the end of the attachment, drop all input: unread input would reset the connection, and
    // the trainer could not read our last messages.
    if (connection->stage == Stage::kLingering) return;
    const bool had_header = reader.has_header();
    bytes.remove_prefix(reader.Feed(bytes));
    if (reader.fault() != MessageReader::Fault::kNone) return OnFault(id, connection);
    if (!had_header && reader.has_header()) OnHeader(id, connection);
    if (connection->stage != Stage::kLingering && reader.complete()) OnMessage(id, connection);
  }
}

void AttachServer::OnHeader(AttachId id, Connection* connection) {
  const attach::MessageHeader& header = connection->reader.header();
  const auto type = static_cast<MessageType>(header.type);
  const bool is_of_transfer =
      (connection->stage == Stage::kHello && type == MessageType::kTransferRequest) ||
      (connection->stage == Stage::kTransfer && type == MessageType::kTransferReport);
  const bool is_of_mailbox =
      (connection->stage == Stage::kHello && type == MessageType::kMailRequest) ||
      (connection->stage == Stage::kMailbox &&
       (type == MessageType::kMailNotes || type == MessageType::kMailReport));
  if (type == MessageType::kAgentRequest &&
      (connection->stage == Stage::kAgent ||
       (connection->stage == Stage::kHello && header.payload_bytes <= kReadBytes))) {
    return;
  }
  const bool is_of_bulk =
      (connection->stage == Stage::kHello && type == MessageType::kBulkRequest) ||
      (connection->stage == Stage::kBulk && type == MessageType::kBulkNotes);
  if (is_of_bulk && header.payload_bytes <= bulk::kOpenNotesMax * sizeof(bulk::Note)) return;
  if (is_of_mailbox && header.payload_bytes <= mail::kNotesMax * sizeof(mail::Note)) return;
  if (is_of_transfer && header.payload_bytes <= transfer::kMessageBytesMax) return;
  if (connection->stage == Stage::kHello && type == MessageType::kAttachRequest) {
    if (receiving_bytes_ + header.payload_bytes > options_.receiving_bytes_max) {
      return Refuse(id, connection, ReplyCode::kLimit,
                    "this daemon receives too many attach requests at once; attach again later");
    }
    connection->announced_bytes = header.payload_bytes;
    receiving_bytes_ += header.payload_bytes;
  } else if (connection->stage != Stage::kAttached ||
             !MayFollowAttach(type, header.payload_bytes)) {
    Refuse(id, connection, ReplyCode::kInvalid,
           absl::StrCat("message ", header.type, " of ", header.payload_bytes,
                        " bytes is not due now: a trainer sends one attach request, then that its "
                        "arena is ready, blobs of at most ",
                        attach::kBlobBytesMax, " bytes and requests for one, then one leave"));
  }
}

void AttachServer::OnFault(AttachId id, Connection* connection) {
  const attach::MessageHeader& header = connection->reader.header();
  switch (connection->reader.fault()) {
    case MessageReader::Fault::kVersion:
      return Refuse(
          id, connection, ReplyCode::kVersion,
          absl::StrCat("this daemon is of release ", options_.release, ", with protocol version ",
                       kProtocolVersion, ", and the trainer has version ", header.version));
    case MessageReader::Fault::kTooLong:
      return Refuse(id, connection, ReplyCode::kLimit,
                    absl::StrCat("an attach request of ", header.payload_bytes,
                                 " bytes is beyond the limit of ", attach::kPayloadBytesMax,
                                 "; merge small tensors, or shorten their names"));
    case MessageReader::Fault::kHeader:
      return Refuse(id, connection, ReplyCode::kInvalid,
                    absl::StrCat("a message has the type ", header.type,
                                 ", which does not exist; use libweightmesh"));
    default:  // the peer does not speak the protocol, so it could not read an answer
      return Forget(id, "it does not speak the attach protocol");
  }
}

void AttachServer::OnMessage(AttachId id, Connection* connection) {
  std::string payload = connection->reader.TakePayload();
  receiving_bytes_ -= std::exchange(connection->announced_bytes, 0);
  if (connection->stage == Stage::kAttached)
    return OnLaterMessage(id, connection, std::move(payload));
  const auto type = static_cast<MessageType>(connection->reader.header().type);
  if (type == MessageType::kAgentRequest) return OnAgentMessage(id, connection, payload);
  if (type >= MessageType::kBulkRequest) return OnBulkMessage(id, connection, payload);
  if (type >= MessageType::kMailRequest) return OnMailMessage(id, connection, payload);
  if (type != MessageType::kAttachRequest) return OnTransferMessage(id, connection, payload);
  attach::AttachRequest request;
  if (!attach::Decode(payload, &request)) {
    return Refuse(id, connection, ReplyCode::kInvalid,
                  "the attach request cannot be decoded; give the trainer the libweightmesh of the "
                  "daemon's release");
  }
  connection->stage = Stage::kAttached;
  connection->deadline = absl::InfiniteFuture();
  handler_->OnAttach(id, std::move(request));
}

void AttachServer::OnLaterMessage(AttachId id, Connection* connection, std::string payload) {
  switch (static_cast<MessageType>(connection->reader.header().type)) {
    case MessageType::kBlob:
      return handler_->OnBlob(id, std::move(payload));
    case MessageType::kBlobRequest:
      return handler_->OnBlobRequest(id);
    case MessageType::kTrainerReport:
      if (steering::Report report; steering::Decode(payload, &report)) {
        return handler_->OnTrainerReport(id, std::move(report));
      }
      return Refuse(id, connection, ReplyCode::kInvalid, "a report cannot be decoded");
    case MessageType::kArenaReady:
      return handler_->OnArenaReady(id);
    default:
      connection->stage = Stage::kLeaving;
      return handler_->OnLeave(id);
  }
}

// --- sending ---

void AttachServer::SendTask(AttachId id, const transfer::Task& task) {
  Send(id, MessageType::kTransferTask, {reinterpret_cast<const char*>(&task), sizeof task}, {});
}

void AttachServer::SendProgress(AttachId id, absl::string_view text) {
  Send(id, MessageType::kAttachProgress, text, {});
}

void AttachServer::SendArena(AttachId id, const attach::ArenaOffer& offer,
                             absl::Span<const int> descriptors) {
  Send(id, MessageType::kArena, attach::Encode(offer), descriptors);
}

void AttachServer::SendReply(AttachId id, const attach::AttachReply& reply) {
  Send(id, MessageType::kAttachReply, attach::Encode(reply), {});
}

void AttachServer::SendLeaveReply(AttachId id) { Send(id, MessageType::kLeaveReply, "", {}); }

void AttachServer::SendBlob(AttachId id, absl::string_view blob) {
  Send(id, MessageType::kBlobReply, blob, {});
}

void AttachServer::Send(AttachId id, MessageType type, absl::string_view payload,
                        absl::Span<const int> descriptors) {
  Connection* const connection = Find(id);
  if (connection == nullptr || connection->stage == Stage::kLingering) return;
  if (absl::Status added = connection->writer.Add(type, payload, descriptors); !added.ok()) {
    return FailToSend(connection, added);
  }
  Flush(connection);
}

void AttachServer::FailToSend(Connection* connection, const absl::Status& reason) {
  std::string text(reason.message());
  if (absl::IsResourceExhausted(reason) && connection->writer.empty()) {
    spdlog::warn("attach refused: {}", text);
    SendLimitReached(text, connection->socket.get(), &connection->writer);
  }
  Break(connection, std::move(text));
}

void AttachServer::Break(Connection* connection, std::string reason) {
  // The loop sees the end of the socket and calls Forget. Forget must not run here, since the
  // handler may have called this method.
  if (connection->broken.empty()) connection->broken = std::move(reason);
  ::shutdown(connection->socket.get(), SHUT_RDWR);
}

void AttachServer::Flush(Connection* connection) {
  if (absl::Status sent = connection->writer.Flush(connection->socket.get()); !sent.ok()) {
    return FailToSend(connection, sent);
  }
  const bool all_sent = connection->writer.empty();
  if (all_sent && connection->stage == Stage::kLingering) {
    ::shutdown(connection->socket.get(), SHUT_WR);
  }
  const uint32_t events = all_sent ? EPOLLIN : EPOLLIN | EPOLLOUT;
  if (events != connection->events) executor_->ChangeEvents(connection->socket.get(), events);
  connection->events = events;
}

// --- ending ---

void AttachServer::Close(AttachId id) {
  Connection* const connection = Find(id);
  if (connection != nullptr && connection->stage != Stage::kLingering) Linger(connection);
}

void AttachServer::Cut(AttachId id, std::string reason) {
  Connection* const connection = Find(id);
  if (connection != nullptr && connection->stage != Stage::kLingering)
    Break(connection, std::move(reason));
}

void AttachServer::Linger(Connection* connection) {
  connection->stage = Stage::kLingering;
  connection->deadline = Executor::Now() + options_.hello_timeout;
  receiving_bytes_ -= std::exchange(connection->announced_bytes, 0);
  Flush(connection);
  ResetTimer();
}

void AttachServer::Refuse(AttachId id, Connection* connection, ReplyCode code,
                          std::string message) {
  attach::AttachReply reply;
  reply.code = code;
  reply.message = message;
  const Stage stage = connection->stage;
  Send(id, MessageType::kAttachReply, attach::Encode(reply), {});
  Linger(connection);
  // Must come last, since the handler may call the server.
  if (stage == Stage::kHello) {
    handler_->OnRefused(message);
  } else {
    handler_->OnClosed(id, message);
  }
}

void AttachServer::Forget(AttachId id, absl::string_view reason) {
  const auto found = connections_.find(id);
  const Stage stage = found->second.stage;
  receiving_bytes_ -= found->second.announced_bytes;
  executor_->Unwatch(found->second.socket.get());
  connections_.erase(found);
  switch (stage) {
    case Stage::kHello:
      return handler_->OnRefused(reason);
    case Stage::kAttached:
    case Stage::kTransfer:
    case Stage::kMailbox:
    case Stage::kAgent:
    case Stage::kBulk:
    case Stage::kLeaving:
      return handler_->OnClosed(id, reason);
    case Stage::kLingering:
      return;
  }
}

AttachServer::Connection* AttachServer::Find(AttachId id) {
  const auto found = connections_.find(id);
  return found == connections_.end() ? nullptr : &found->second;
}

void AttachServer::OnTimer() {
  const absl::Time now = Executor::Now();
  if (accept_again_ <= now) {
    accept_again_ = absl::InfiniteFuture();
    executor_->ChangeEvents(listener_->descriptor(), EPOLLIN);
  }
  if (restore_at_ <= now) RestoreSocket();
  std::vector<AttachId> late;
  for (const auto& [id, connection] : connections_) {
    if (connection.deadline <= now) late.push_back(id);
  }
  for (AttachId id : late) {
    Forget(id, absl::StrCat("it sent no complete attach request within ",
                            absl::FormatDuration(options_.hello_timeout)));
  }
  ResetTimer();
}

void AttachServer::ResetTimer() {
  absl::Time next = std::min(accept_again_, restore_at_);
  for (const auto& [id, connection] : connections_) next = std::min(next, connection.deadline);
  timer_->Set(next);
}

}  // namespace weightmesh
