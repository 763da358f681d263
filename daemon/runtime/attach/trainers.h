// Trainers: the attached trainers of a node, with their sockets and arenas. Executor's thread.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "absl/status/status.h"
#include "cuda/device.h"
#include "daemon/core/messages/actions.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/node/node_core.h"
#include "daemon/mem/arena_budget.h"
#include "daemon/mem/schema.h"
#include "daemon/runtime/attach/arena_registry.h"
#include "daemon/runtime/attach/attach_server.h"
#include "daemon/runtime/attach/schema_fetch.h"
#include "daemon/runtime/attach/snapshot_devices.h"
#include "daemon/runtime/attach/trainer_port.h"
#include "daemon/runtime/attach/transfer_windows.h"
#include "daemon/runtime/loop/data_plane.h"
#include "daemon/runtime/loop/executor.h"
#include "daemon/runtime/loop/timer.h"

namespace weightmesh {

class Trainers final : public AttachHandler, public SlotKeeper {
 public:
  // Gets the blob of a run from other daemons, and calls back once.
  using AskBlob = std::function<void(const std::string& run_id, std::function<void(std::string)>)>;

  // The pointers must outlive this object. `feed` passes events to the core; `ask_schema` and
  // `ask_blob` ask other daemons.
  Trainers(AttachServerOptions options, SchemaLimits limits, ArenaLimit arena_limit,
           SnapshotDevices* devices, Executor* executor, DataPlane* data_plane,
           std::function<void(const Event&)> feed, AskSchema ask_schema, AskBlob ask_blob);
  ~Trainers() override;

  // Begins to listen, as AttachServer::Start says.
  absl::Status Start(std::unique_ptr<AttachListener> listener = nullptr);
  // Closes all sockets; then every trainer trains alone. Waits while memory is being registered or
  // freed. Call it before the data plane stops.
  void Stop();

  // Run the core's actions.
  void Run(const AdmitReplica& action);
  void Run(const RefuseAttach& action);
  void Run(const ReportProgress& action);
  void Run(const StartReplica& action);
  void Run(const UpdatePage& action);
  void Run(const Deliver& action);
  void Run(const ShowScalars& action);
  void Run(const FinishLeave& action);
  void Run(const CutOff& action);
  void Run(const FreeArena& action);
  void Run(const AssignTask& action);
  void Run(const EndTransfer& action);
  void Run(const ShowMembership& action);
  void Run(const PassNote& action);
  void Run(const PassBulkNote& action);
  void Run(const AnswerAgent& action);

  // The memory that the action moves.
  MemoryRegion MemoryOf(const StartPull& action) const;
  MemoryRegion MemoryOf(const StartSend& action) const;

  // The arena of an admitted replica.
  const Arena& arena(AttachId attach) const { return ports_.at(attach)->arena(); }
  // Where the snapshots of an attached replica lie, and why, for people. Both are empty once the
  // replica is gone.
  struct SnapshotPlace {
    std::string memory;
    std::string reason;
  };
  SnapshotPlace SnapshotsOf(AttachId attach) const;
  // The numbers that the trainer has reported, the last ones also after its arena is free.
  std::vector<std::pair<std::string, double>> Scalars(AttachId attach) const;

  // A part of the schema with the requested digest. NotFound: no attached trainer has it.
  absl::StatusOr<SchemaPart> SchemaPartFor(const SchemaQuery& query) const;

  // The blob that an attached trainer of the run has set for joining replicas. NotFound: there is
  // none.
  absl::StatusOr<std::string> BlobFor(const std::string& run_id) const;

  // AttachHandler.
  void OnAttach(AttachId id, attach::AttachRequest request) override;
  void OnArenaReady(AttachId id) override;
  void OnBlob(AttachId id, std::string blob) override;
  void OnBlobRequest(AttachId id) override;
  void OnTrainerReport(AttachId id, steering::Report report) override;
  void OnLeave(AttachId id) override;
  void OnTransfer(AttachId id, transfer::Request request) override;
  void OnReport(AttachId id, transfer::Report report) override;
  void OnMailbox(AttachId id, const mail::Request& request) override;
  void OnNotes(AttachId id, std::vector<mail::Note> notes) override;
  void OnMailReport(AttachId id, const mail::Report& report) override;
  void OnAgentRequest(AttachId id, collective::Request request) override;
  void OnBulk(AttachId id) override;
  void OnBulkNotes(AttachId id, std::vector<bulk::Note> notes) override;
  void OnClosed(AttachId id, absl::string_view reason) override;
  void OnRefused(absl::string_view reason) override;

  // SlotKeeper.
  bool Hold(AttachId attach, SlotId slot, Round round) override;
  void Release(AttachId attach, SlotId slot, Round round) override;

 private:
  void Refuse(AttachId id, attach::ReplyCode code, std::string message);
  // Refuses a trainer that the core has already admitted.
  void RefuseAdmitted(AttachId id, const absl::Status& reason);
  // Makes the arena of an admitted replica and sends it. If there is no memory yet, but other
  // arenas are being freed, OfferWaitingArenas tries again later.
  void OfferArena(AttachId id);
  absl::Status MakePort(AttachId id);
  void OfferWaitingArenas();
  // Tells the core when both trainer and transport can use the arena.
  void CheckReady(AttachId id);
  // For a refused attach: the first difference from the model of another trainer of the run, as in:
  // "; tensor 3 is …". Empty if no such trainer is attached here.
  std::string SchemaDifference(AttachId id) const;
  void RefuseAfterComparing(RefuseAttach action);
  // Of the trainers of the run but `asker`; empty if there is none.
  std::string NewestBlob(const std::string& run_id, std::optional<AttachId> asker) const;
  void AnswerBlobRequest(AttachId id, const std::string& blob);
  // Gives the trainer a window, and then the core the event `opened`.
  void OpenWindow(AttachId id, TransferWindows::Shape shape, Event opened);
  void OnDoorbell(AttachId id);
  // Gives the core what all trainers report. Repeats itself while there are any.
  void ReadScalars();
  void DropPort(AttachId id);

  const SchemaLimits limits_;
  SnapshotDevices* const devices_;
  Executor* const executor_;
  const std::function<void(const Event&)> feed_;
  const AskSchema ask_schema_;
  const AskBlob ask_blob_;
  ArenaBudget budget_;
  std::string last_refusal_;  // the message of the last refused attach
  std::unique_ptr<AttachServer> server_;
  std::unique_ptr<Timer> scalars_timer_;  // from Start to Stop
  Event scalars_read_ =
      ScalarsRead{};  // reused, so that trainers without numbers cost no allocation
  struct Model {
    std::string run_id;
    Schema schema;
    ArenaSpec arena;
    Device* device;            // for the snapshots
    std::string why_there;     // WhySnapshotsLieThere
    std::string blob;          // for joining replicas
    size_t blobs_owed = 0;     // requests for a blob that wait for the answer of other daemons
    uint64_t blob_number = 0;  // blobs_set_ at the time
  };
  uint64_t blobs_set_ = 0;
  std::map<AttachId, Model> models_;  // of all attached trainers
  // Exists from AdmitReplica to ArenaReady.
  struct Admission {
    ReplicaId replica;
    bool trainer_is_ready = false;
    bool transport_is_ready = false;
  };
  std::map<AttachId, Admission> admissions_;
  std::set<AttachId> comparing_;  // refused when another daemon has sent the run's schema
  std::map<AttachId, std::unique_ptr<TrainerPort>> ports_;
  ArenaRegistry registry_;
  TransferWindows windows_{&budget_, &registry_};
  std::set<AttachId>
      opening_;  // their windows are being registered, and the core does not know them
  // The last reported numbers of replicas whose arena is free.
  std::map<AttachId, std::vector<std::pair<std::string, double>>> last_scalars_;
};

}  // namespace weightmesh
