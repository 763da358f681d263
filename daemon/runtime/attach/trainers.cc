// Turns attach requests and doorbells into events, and actions into arenas and replies.
#include "daemon/runtime/attach/trainers.h"

#include <spdlog/spdlog.h>
#include <sys/epoll.h>

#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/mem/founding.h"

namespace weightmesh {
namespace {

attach::ReplyCode ReplyCodeOf(const absl::Status& status) {
  return absl::IsResourceExhausted(status) ? attach::ReplyCode::kLimit
                                           : attach::ReplyCode::kInvalid;
}

// Most ended replicas whose last scalars are kept.
constexpr size_t kLastScalarsMax = 1024;
// Trainers do not ring for a reported number, so their pages are read this often.
constexpr absl::Duration kScalarsInterval = absl::Milliseconds(250);
// How long a refusal waits for the run's schema from another daemon, and how many refusals may wait
// at once. Further refusals name only the digests.
constexpr absl::Duration kSchemaWait = absl::Seconds(3);
constexpr size_t kComparingMax = 8;

}  // namespace

Trainers::Trainers(AttachServerOptions options, SchemaLimits limits, ArenaLimit arena_limit,
                   SnapshotDevices* devices, Executor* executor, DataPlane* data_plane,
                   std::function<void(const Event&)> feed, AskSchema ask_schema, AskBlob ask_blob)
    : limits_(limits),
      devices_(devices),
      executor_(executor),
      feed_(std::move(feed)),
      ask_schema_(std::move(ask_schema)),
      ask_blob_(std::move(ask_blob)),
      budget_(std::move(arena_limit)),
      server_(std::make_unique<AttachServer>(std::move(options), executor, this)),
      registry_(executor, data_plane, [this] { OfferWaitingArenas(); }) {}

Trainers::~Trainers() { Stop(); }

absl::Status Trainers::Start(std::unique_ptr<AttachListener> listener) {
  auto timer = Timer::Create(executor_, [this] { ReadScalars(); });
  if (!timer.ok()) return timer.status();
  scalars_timer_ = *std::move(timer);
  return server_->Start(std::move(listener));
}

void Trainers::Stop() {
  server_.reset();
  scalars_timer_.reset();
  registry_.Stop();
}

void Trainers::Refuse(AttachId id, attach::ReplyCode code, std::string message) {
  // A trainer may ask again every second, for instance while this daemon drains.
  const bool told = std::exchange(last_refusal_, message) == message;
  spdlog::log(told ? spdlog::level::debug : spdlog::level::warn, "attach refused: {}", message);
  attach::AttachReply reply;
  reply.code = code;
  reply.message = std::move(message);
  if (server_ != nullptr) {
    server_->SendReply(id, reply);
    server_->Close(id);
  }
}

void Trainers::RefuseAdmitted(AttachId id, const absl::Status& reason) {
  Refuse(id, ReplyCodeOf(reason), std::string(reason.message()));
  feed_(TrainerGone{id});
}

void Trainers::OnAttach(AttachId id, attach::AttachRequest request) {
  absl::StatusOr<Schema> schema = MakeSchema(request, limits_);
  if (!schema.ok()) {
    return Refuse(id, ReplyCodeOf(schema.status()), std::string(schema.status().message()));
  }
  absl::StatusOr<AttachRequested> event = ToAttachRequested(id, request, *schema);
  if (!event.ok()) {
    return Refuse(id, ReplyCodeOf(event.status()), std::string(event.status().message()));
  }
  const absl::StatusOr<Device*> device = devices_->For(request);
  if (!device.ok()) {
    return Refuse(id, ReplyCodeOf(device.status()), std::string(device.status().message()));
  }
  ArenaSpec arena = ToArenaSpec(request, *schema);
  std::string why_there = WhySnapshotsLieThere(request);
  models_[id] = Model{std::move(request.run_id), *std::move(schema),
                      std::move(arena),          *device,
                      std::move(why_there),      ""};
  feed_(*event);
}

void Trainers::Run(const AdmitReplica& action) {
  admissions_[action.attach].replica = action.replica;
  OfferArena(action.attach);
}

void Trainers::OfferArena(AttachId id) {
  if (absl::Status made = MakePort(id); !made.ok()) {
    if (absl::IsResourceExhausted(made) && registry_.releasing() > 0) return;
    return RefuseAdmitted(id, made);
  }
  const TrainerPort& port = *ports_.at(id);
  if (server_ != nullptr) {
    server_->SendArena(id, port.MakeOffer(admissions_.at(id).replica), port.descriptors());
  }
  registry_.Register(id, port.arena().snapshot_memory(),
                     [this, id](const absl::Status& registered) {
                       if (!registered.ok()) return RefuseAdmitted(id, registered);
                       const auto admission = admissions_.find(id);
                       if (admission != admissions_.end())
                         admission->second.transport_is_ready = true;
                       CheckReady(id);
                     });
}

void Trainers::OfferWaitingArenas() {
  std::vector<AttachId> waiting;
  for (const auto& [id, admission] : admissions_) {
    if (ports_.count(id) == 0) waiting.push_back(id);
  }
  for (const AttachId id : waiting) OfferArena(id);
}

void Trainers::OnArenaReady(AttachId id) {
  const auto admission = admissions_.find(id);
  if (admission == admissions_.end() || ports_.count(id) == 0) return;
  admission->second.trainer_is_ready = true;
  CheckReady(id);
}

void Trainers::CheckReady(AttachId id) {
  const auto admission = admissions_.find(id);
  if (admission == admissions_.end() || !admission->second.trainer_is_ready ||
      !admission->second.transport_is_ready) {
    return;
  }
  admissions_.erase(admission);
  feed_(ArenaReady{id});
}

std::string Trainers::SchemaDifference(AttachId id) const {
  const auto own = models_.find(id);
  if (own == models_.end()) return "";
  for (const auto& [other_id, other] : models_) {
    if (other.run_id != own->second.run_id) continue;
    const std::string difference = DescribeSchemaDifference(own->second.schema, other.schema);
    if (!difference.empty()) return absl::StrCat("; ", difference);
  }
  return "";
}

absl::Status Trainers::MakePort(AttachId id) {
  const Model& model = models_.at(id);
  absl::StatusOr<std::unique_ptr<TrainerPort>> port =
      TrainerPort::Create(id, model.arena, model.device, &budget_);
  if (!port.ok()) return port.status();
  absl::Status watched = executor_->Watch((*port)->daemon_doorbell(), EPOLLIN | EPOLLET,
                                          [this, id](uint32_t) { OnDoorbell(id); });
  if (ports_.empty() && scalars_timer_ != nullptr) {
    scalars_timer_->Set(Executor::Now() + kScalarsInterval);
  }
  if (watched.ok()) ports_[id] = *std::move(port);
  return watched;
}

void Trainers::OnBlob(AttachId id, std::string blob) {
  const auto model = models_.find(id);
  if (model == models_.end()) return;
  model->second.blob = std::move(blob);
  model->second.blob_number = ++blobs_set_;
}

// A trainer that pauses or waits has the state of an old step. One that is apart may have that of a
// step which the run has not reached, so it comes last.
std::string Trainers::NewestBlob(const std::string& run_id, std::optional<AttachId> asker) const {
  const Model* newest = nullptr;
  std::pair<bool, uint64_t> best;
  for (const auto& [id, model] : models_) {
    if (model.run_id != run_id || model.blob.empty() || id == asker) continue;
    const auto port = ports_.find(id);
    const auto* const page = port != ports_.end() ? port->second->arena().page() : nullptr;
    if (page != nullptr && page->is_outdated.load() != 0) continue;
    const std::pair<bool, uint64_t> rank(page == nullptr || page->is_apart.load() == 0,
                                         model.blob_number);
    if (newest != nullptr && rank <= best) continue;
    newest = &model;
    best = rank;
  }
  return newest != nullptr ? newest->blob : "";
}

absl::StatusOr<std::string> Trainers::BlobFor(const std::string& run_id) const {
  if (std::string blob = NewestBlob(run_id, std::nullopt); !blob.empty()) return blob;
  return absl::NotFoundError(absl::StrCat("no trainer of run '", run_id, "' here has set a blob"));
}

void Trainers::OnBlobRequest(AttachId id) {
  const auto model = models_.find(id);
  if (model == models_.end()) return;
  const std::string here = NewestBlob(model->second.run_id, id);
  // A trainer that has a blob wants to check it. Trainers of one machine often pause or restart
  // together, so the blob of another machine is worth more then.
  if (!here.empty() && model->second.blob.empty()) return AnswerBlobRequest(id, here);
  // The answer to one question serves all requests that the trainer sends meanwhile.
  if (++model->second.blobs_owed > 1) return;
  ask_blob_(model->second.run_id, [this, id, here](const std::string& blob) {
    const auto asking = models_.find(id);
    if (asking == models_.end()) return;  // the trainer is gone
    for (size_t owed = std::exchange(asking->second.blobs_owed, 0); owed > 0; --owed) {
      AnswerBlobRequest(id, blob.empty() ? here : blob);
    }
  });
}

void Trainers::AnswerBlobRequest(AttachId id, const std::string& blob) {
  if (server_ != nullptr) server_->SendBlob(id, blob);
}

void Trainers::OnTrainerReport(AttachId id, steering::Report report) {
  feed_(TrainerReported{id, std::move(report)});
}

// Reads the trainer's last commands first, since it has posted them before it left.
void Trainers::OnLeave(AttachId id) {
  OnDoorbell(id);
  feed_(LeaveRequested{id});
}

void Trainers::OnClosed(AttachId id, absl::string_view reason) {
  spdlog::debug("trainer {} closed its attachment: {}", Value(id), std::string(reason));
  comparing_.erase(id);
  if (opening_.erase(id) > 0) return windows_.Free(id);
  const auto port = ports_.find(id);
  if (port != ports_.end()) {
    executor_->Unwatch(port->second->daemon_doorbell());
    port->second->OnDoorbell(feed_).IgnoreError();
  }
  feed_(TrainerGone{id});
}

void Trainers::OnRefused(absl::string_view reason) {
  spdlog::warn("connection to the attach socket refused: {}", std::string(reason));
}

void Trainers::Run(const RefuseAttach& action) {
  const bool schema_differs = !action.schema_digest.IsZero();
  const std::string difference = schema_differs ? SchemaDifference(action.attach) : "";
  if (difference.empty() && !action.schema_hosts.empty() && comparing_.size() < kComparingMax) {
    RefuseAfterComparing(action);
  } else {
    Refuse(action.attach, action.code, absl::StrCat(action.message, difference));
  }
  DropPort(action.attach);
}

// No trainer of the run is attached here, so this gets the run's schema from another daemon.
void Trainers::RefuseAfterComparing(RefuseAttach action) {
  const auto model = models_.find(action.attach);
  if (model == models_.end()) return;  // the trainer is gone
  SchemaFetchOptions options;
  options.ask = ask_schema_;
  options.now = [] { return Executor::Now(); };
  options.addresses = action.schema_hosts;
  options.run_id = model->second.run_id;
  options.digest = action.schema_digest;
  options.limits = limits_;
  options.timeout = kSchemaWait;
  comparing_.insert(action.attach);
  FetchSchema(
      std::move(options), [this, action = std::move(action), own = std::move(model->second.schema)](
                              const absl::StatusOr<Schema>& in_the_run) {
        if (comparing_.erase(action.attach) == 0) return;  // the trainer is gone
        std::string difference;
        if (in_the_run.ok()) {
          difference = absl::StrCat("; ", DescribeSchemaDifference(own, *in_the_run));
        } else {
          spdlog::info("the schema {} cannot be compared: {}", action.schema_digest.ToString(),
                       std::string(in_the_run.status().message()));
        }
        Refuse(action.attach, action.code, absl::StrCat(action.message, difference));
      });
}

absl::StatusOr<SchemaPart> Trainers::SchemaPartFor(const SchemaQuery& query) const {
  for (const auto& [id, model] : models_) {
    if (model.run_id == query.run_id && model.schema.digest == query.digest) {
      return SchemaPartOf(model.schema, query.first_tensor, query.first_bound);
    }
  }
  return absl::NotFoundError(
      absl::StrCat("no trainer of run '", query.run_id, "' with that schema is attached here"));
}

void Trainers::Run(const ReportProgress& action) {
  if (server_ != nullptr) server_->SendProgress(action.attach, action.message);
}

void Trainers::Run(const StartReplica& action) {
  if (server_ == nullptr) return;
  attach::AttachReply reply;
  server_->SendReply(action.attach, reply);
}

void Trainers::Run(const UpdatePage& action) {
  const auto port = ports_.find(action.attach);
  if (port != ports_.end()) port->second->Update(action);
}

void Trainers::Run(const Deliver& action) {
  const auto port = ports_.find(action.attach);
  if (port != ports_.end()) port->second->Deliver(action);
}

void Trainers::Run(const ShowScalars& action) {
  const auto port = ports_.find(action.attach);
  if (port != ports_.end()) port->second->Show(action);
}

void Trainers::Run(const FinishLeave& action) {
  if (server_ != nullptr) server_->SendLeaveReply(action.attach);
}

// OnClosed follows when the loop sees the end of the socket.
void Trainers::Run(const CutOff& action) {
  if (server_ != nullptr) server_->Cut(action.attach, action.reason);
}

void Trainers::Run(const FreeArena& action) {
  windows_.Free(action.attach);
  DropPort(action.attach);
}

void Trainers::OpenWindow(AttachId id, TransferWindows::Shape shape, Event opened) {
  const auto done = [this, id, opened = std::move(opened)](const absl::Status& status) {
    opening_.erase(id);
    if (!status.ok()) {
      windows_.Free(id);
      return Refuse(id, ReplyCodeOf(status), std::string(status.message()));
    }
    const DeviceMemory& window = *windows_.Find(id);
    const uint64_t bytes = window.region().bytes;
    if (server_ != nullptr)
      server_->SendArena(id, {.snapshot_bytes = bytes}, {window.descriptor()});
    feed_(opened);
  };
  opening_.insert(id);
  if (const absl::Status made = windows_.Open(id, shape, done); !made.ok()) done(made);
}

MemoryRegion Trainers::MemoryOf(const StartPull& action) const {
  if (action.chunk_bytes != 0) {
    return windows_.Slot(action.attach, action.buffer, action.chunk_bytes);
  }
  const SegmentId segment = action.request.segment;
  return CopiesFirstWeights(action.request)
             ? arena(action.attach).FirstCopySegment(segment)
             : arena(action.attach).InboxSegment(action.buffer, segment);
}

MemoryRegion Trainers::MemoryOf(const StartSend& action) const {
  if (action.chunk_bytes != 0) {
    return windows_.Slot(action.attach, Value(action.slot), action.chunk_bytes);
  }
  const SegmentId segment = action.answer.segment;
  return action.slot == kFirstCopySlot ? arena(action.attach).FirstCopySegment(segment)
                                       : arena(action.attach).SlotSegment(action.slot, segment);
}

void Trainers::DropPort(AttachId id) {
  models_.erase(id);
  admissions_.erase(id);
  const auto port = ports_.find(id);
  if (port == ports_.end()) return;
  if (last_scalars_.size() >= kLastScalarsMax) last_scalars_.erase(last_scalars_.begin());
  last_scalars_[id] = port->second->Scalars();
  executor_->Unwatch(port->second->daemon_doorbell());
  const std::shared_ptr<TrainerPort> released = std::move(port->second);
  ports_.erase(port);
  registry_.Release(id, [released] { released->FreeSnapshots(); });
}

Trainers::SnapshotPlace Trainers::SnapshotsOf(AttachId attach) const {
  const auto model = models_.find(attach);
  if (model == models_.end()) return {};
  return {std::string(model->second.device->name()), model->second.why_there};
}

std::vector<std::pair<std::string, double>> Trainers::Scalars(AttachId attach) const {
  const auto port = ports_.find(attach);
  if (port != ports_.end()) return port->second->Scalars();
  const auto last = last_scalars_.find(attach);
  return last == last_scalars_.end() ? std::vector<std::pair<std::string, double>>{} : last->second;
}

void Trainers::ReadScalars() {
  if (ports_.empty()) return;
  scalars_timer_->Set(Executor::Now() + kScalarsInterval);
  auto& trainers = std::get<ScalarsRead>(scalars_read_).trainers;
  std::erase_if(trainers, [this](const auto& entry) { return !ports_.contains(entry.first); });
  for (const auto& [id, port] : ports_) {
    std::vector<ReportedScalar>& scalars = trainers[id];
    scalars.clear();
    for (const auto& [name, value] : port->Scalars()) AddScalar(name, value, &scalars);
  }
  feed_(scalars_read_);
}

void Trainers::OnDoorbell(AttachId id) {
  const auto port = ports_.find(id);
  if (port == ports_.end()) return;
  const absl::Status drained = port->second->OnDoorbell(feed_);
  if (drained.ok()) return;
  spdlog::warn("trainer {} is cut off: {}", Value(id), std::string(drained.message()));
  if (server_ != nullptr) server_->Close(id);
  OnClosed(id, drained.message());
}

bool Trainers::Hold(AttachId attach, SlotId slot, Round round) {
  const auto port = ports_.find(attach);
  return port != ports_.end() && port->second->Hold(slot, round);
}

void Trainers::Release(AttachId attach, SlotId slot, Round round) {
  const auto port = ports_.find(attach);
  if (port != ports_.end()) port->second->Release(slot, round);
}

}  // namespace weightmesh
