// Chooses the transport for each transfer, and keeps the known links.
#include "daemon/runtime/loop/data_plane.h"

#include <spdlog/spdlog.h>

#include <algorithm>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/runtime/loop/random.h"

namespace weightmesh {
namespace {

void LogFailedCopy(const std::string& reason) {
  spdlog::error("{}; if this goes on, look at nvidia-smi and restart weightmeshd", reason);
}

bool IsSameLink(const LinkOffer& a, const LinkOffer& b) {
  return a.transport_address == b.transport_address && a.token == b.token && a.paths == b.paths;
}

}  // namespace

DataPlane::DataPlane(NodeInfo self, RemotePaths remote, Executor* executor,
                     std::function<void(const Event&)> feed, PathHooks hooks)
    : self_(std::move(self)),
      remote_(std::move(remote)),
      executor_(executor),
      feed_(std::move(feed)),
      hooks_(std::move(hooks)),
      local_(local_hub_, {.on_copy_failed = LogFailedCopy}),
      local_events_(executor, feed_) {}

DataPlane::~DataPlane() { Stop(); }

absl::Status DataPlane::Start() {
  PathTrialsOptions options;
  for (const DataPath path : kDataPaths) options.transports[path] = transport(path);
  options.hooks = hooks_;
  options.why_blocked = [this](DataPath path) { return WhyBlocked(path); };
  options.cut = [this](NodeId peer, DataPath path) { Cut(peer, path); };
  auto trials = PathTrials::Create(std::move(options), executor_);
  if (!trials.ok()) return trials.status();
  trials_ = *std::move(trials);

  for (const DataPath path : kDataPaths) {
    if (transport(path) == nullptr) continue;
    remote_events_[path] = std::make_unique<DataEvents>(
        executor_, [this, path](const Event& event) { OnEvent(path, event); });
    absl::Status started = transport(path)->Start(remote_events_[path].get());
    if (!started.ok()) return started;
    started_.push_back(transport(path));
    PathOffer& offer = remote_.paths[path].offer;
    if (offer.problem.empty()) offer.address = transport(path)->address();
  }
  if (absl::Status started = local_.Start(&local_events_); !started.ok()) return started;
  started_.push_back(&local_);
  turns_.resize(started_.size());
  const uint64_t token = RandomBits();
  local_.Connect(PeerLink{self_.node_id, local_.address(), token, token});
  return remote_.offers_choice ? Register(trials_->memory()) : absl::OkStatus();
}

void DataPlane::Stop() {
  for (Transport* started : std::exchange(started_, {})) started->Stop();
}

// --- links ---

std::optional<DataPath> DataPlane::PathWithoutChoice() const {
  for (const DataPath path : {DataPath::kTcp, DataPath::kRdma}) {
    if (transport(path) != nullptr) return path;
  }
  return std::nullopt;
}

LinkOffer DataPlane::OfferTo(NodeId peer) {
  uint64_t& token = receive_tokens_[peer];
  if (token == 0) token = RandomBits();
  const std::optional<DataPath> single = PathWithoutChoice();
  LinkOffer offer{self_, single.has_value() ? transport(*single)->address() : "none", remote_.kind,
                  token};
  if (!remote_.offers_choice) return offer;
  offer.inner_address = remote_.inner_address;
  ByPath<PathOffer>& paths = offer.paths.emplace();
  for (const DataPath path : kDataPaths) paths[path] = remote_.paths[path].offer;
  return offer;
}

// As PlanLink, but an error if no path is left.
absl::StatusOr<ByPath<std::string>> DataPlane::Plan(const LinkOffer& theirs) const {
  const std::string& peer = theirs.self.control_address;
  if (theirs.transport_kind != remote_.kind) {
    return absl::FailedPreconditionError(
        absl::StrCat("daemon ", peer, " moves segments over ", theirs.transport_kind, " and ",
                     self_.control_address, " over ", remote_.kind,
                     "; set the same transport.kind on all daemons"));
  }
  ByPath<std::string> problems;
  if (remote_.offers_choice && theirs.paths.has_value()) {
    ByPath<PathOffer> own;
    for (const DataPath path : kDataPaths) own[path] = remote_.paths[path].offer;
    problems = PlanLink(own, *theirs.paths, [this](DataPath path, absl::string_view traits) {
      const auto& why_unfit = remote_.paths[path].why_unfit;
      return why_unfit ? why_unfit(traits) : "";
    });
    if (std::ranges::any_of(problems.values, &std::string::empty)) return problems;
    return absl::FailedPreconditionError(absl::StrCat("daemon ", self_.control_address,
                                                      " has no path to ", peer, ": ",
                                                      DescribeProblems(problems)));
  }
  const std::optional<DataPath> single = PathWithoutChoice();
  if (!single.has_value()) {
    return absl::FailedPreconditionError(absl::StrCat("daemon ", peer, " offers only UCX, which ",
                                                      self_.control_address, " does not use"));
  }
  problems.values.fill("one of the daemons has a single path");
  problems[*single].clear();
  return problems;
}

absl::Status DataPlane::Link(const LinkOffer& theirs) {
  const NodeId peer = theirs.self.node_id;
  const absl::StatusOr<ByPath<std::string>> problems = Plan(theirs);
  if (!problems.ok()) return problems.status();
  KnownLink link{theirs, {}};
  for (const DataPath path : kDataPaths) {
    if (!(*problems)[path].empty()) continue;
    const bool has_choice = remote_.offers_choice && theirs.paths.has_value();
    link.addresses[path] = has_choice ? (*theirs.paths)[path].address : theirs.transport_address;
    absl::Status address = transport(path)->CheckAddress(link.addresses[path]);
    if (!address.ok()) return address;
  }
  if (const auto known = links_.find(peer); known != links_.end()) {
    if (IsSameLink(known->second.theirs, theirs)) {
      known->second.theirs.self = theirs.self;
      return absl::OkStatus();
    }
    for (const DataPath path : kDataPaths) {
      const bool is_lost = !known->second.addresses[path].empty() && link.addresses[path].empty();
      if (is_lost) transport(path)->Disconnect(peer, /*force=*/true);
    }
  }
  for (const DataPath path : kDataPaths) Connect(link, path);
  links_[peer] = std::move(link);
  trials_->Add(theirs, *problems);
  return absl::OkStatus();
}

absl::Status DataPlane::Accept(const LinkOffer& theirs) {
  const auto known = links_.find(theirs.self.node_id);
  if (known != links_.end() && known->second.theirs.self.session == theirs.self.session &&
      !IsSameLink(known->second.theirs, theirs)) {
    return absl::AlreadyExistsError(
        absl::StrCat("node ", theirs.self.node_id.ToString(),
                     " has sent another transport address or token before, in the same session; "
                     "this daemon asks it again at its control address"));
  }
  return Link(theirs);
}

void DataPlane::Connect(const KnownLink& link, DataPath path) {
  if (link.addresses[path].empty()) return;
  const NodeId peer = link.theirs.self.node_id;
  uint64_t& token = receive_tokens_[peer];
  if (token == 0) token = RandomBits();
  transport(path)->Connect(PeerLink{peer, link.addresses[path], link.theirs.token, token});
}

void DataPlane::Cut(NodeId peer) {
  for (const DataPath path : kDataPaths) Cut(peer, path);
  trials_->WasCut(peer);
}

void DataPlane::Cut(NodeId peer, DataPath path) {
  const auto known = links_.find(peer);
  if (known == links_.end() || known->second.addresses[path].empty()) return;
  transport(path)->Disconnect(peer, /*force=*/true);
  Connect(known->second, path);
}

void DataPlane::Forget(NodeId peer) {
  receive_tokens_.erase(peer);
  const auto known = links_.extract(peer);
  if (known.empty()) return;
  for (const DataPath path : kDataPaths) {
    if (!known.mapped().addresses[path].empty()) transport(path)->Disconnect(peer, /*force=*/true);
  }
  trials_->Remove(peer);
}

// --- memory ---

absl::Status DataPlane::Register(const MemoryRegion& memory) {
  ++registering_;
  std::vector<Transport*> done;
  absl::Status status = local_.Register(memory);
  if (status.ok()) done.push_back(&local_);
  // RDMA comes last, so that nothing can fail after its refusal has been noted.
  for (const DataPath path : {DataPath::kStream, DataPath::kTcp, DataPath::kRdma}) {
    if (!status.ok() || transport(path) == nullptr) continue;
    status = transport(path)->Register(memory);
    if (status.ok()) {
      done.push_back(transport(path));
    } else if (path == DataPath::kRdma && GoOnWithoutRdma(memory, status)) {
      status = absl::OkStatus();
    }
  }
  if (!status.ok()) {
    for (Transport* one : done) one->Unregister(memory);
  }
  --registering_;
  return status;
}

void DataPlane::Unregister(const MemoryRegion& memory) {
  ++registering_;
  for (const DataPath path : kDataPaths) {
    if (transport(path) == nullptr || (path == DataPath::kRdma && WasWithoutRdma(memory))) continue;
    transport(path)->Unregister(memory);
  }
  local_.Unregister(memory);
  --registering_;
}

// Snapshots lie on a GPU for the sake of RDMA, so there its refusal stands.
bool DataPlane::GoOnWithoutRdma(const MemoryRegion& memory, const absl::Status& refusal) {
  const bool has_other_path = remote_.paths[DataPath::kTcp].offer.problem.empty() ||
                              remote_.paths[DataPath::kStream].offer.problem.empty();
  if (!has_other_path || memory.kind != MemoryKind::kHost) return false;
  if (hooks_.log) {
    hooks_.log(true,
               absl::StrCat("segments cannot take the path rdma for now: ", refusal.message()));
  }
  const MutexLock lock(&mutex_);
  without_rdma_.push_back(memory);
  rdma_refusal_ = std::string(refusal.message());
  rdma_is_blocked_ = true;
  return true;
}

bool DataPlane::WasWithoutRdma(const MemoryRegion& memory) {
  const MutexLock lock(&mutex_);
  const bool was = std::erase(without_rdma_, memory) > 0;
  rdma_is_blocked_ = !without_rdma_.empty();
  return was;
}

std::string DataPlane::WhyBlocked(DataPath path) const {
  if (path != DataPath::kRdma || !rdma_is_blocked_) return "";
  const MutexLock lock(&mutex_);
  return rdma_refusal_;
}

// --- transfers ---

void DataPlane::OnEvent(DataPath path, const Event& event) {
  if (remote_.offers_choice && trials_->Take(path, event)) return;
  const auto* asked = std::get_if<PullRequested>(&event);
  if (asked == nullptr) return feed_(event);
  PullRequested marked = *asked;
  marked.request.path = path;
  feed_(marked);
}

// Without a link the local transport ends the pull as failed.
void DataPlane::Pull(const PullRequest& request, const MemoryRegion& landing) {
  const std::optional<DataPath> path = trials_->Ask(request.peer, !IsParked(request));
  (path.has_value() ? transport(*path) : &local_)->Pull(request, landing);
}

// Request ids are unique over all transports. A transport ignores the cancel of an unknown id.
void DataPlane::Cancel(RequestId request_id) {
  for (Transport* one : started_) one->Cancel(request_id);
}

void DataPlane::Answer(const PullAnswer& answer) {
  (answer.peer == self_.node_id ? &local_ : transport(answer.path))->Answer(answer);
}

void DataPlane::Send(const PullAnswer& answer, const MemoryRegion& data, SendId send_id) {
  (answer.peer == self_.node_id ? &local_ : transport(answer.path))->Send(answer, data, send_id);
}

// --- reports ---

std::string DataPlane::WhyNot(DataPath path) const {
  const RemotePath& remote = remote_.paths[path];
  if (!remote.offer.problem.empty()) return remote.offer.problem;
  return remote.transport == nullptr ? "this daemon has a single transport" : WhyBlocked(path);
}

std::vector<PathReport> DataPlane::Paths() const {
  std::vector<PathReport> paths;
  for (const DataPath path : kDataPaths) {
    if (transport(path) == nullptr) continue;
    for (PathReport& report : transport(path)->Paths()) {
      const std::optional<PathTrials::Chosen> chosen = trials_->ChosenFor(report.peer);
      if (!chosen.has_value() || chosen->path != path) continue;
      if (remote_.offers_choice && !chosen->reason.empty()) {
        const bool works = !report.transport.empty();
        report.reason = works ? chosen->reason : absl::StrCat(report.reason, ". ", chosen->reason);
      }
      paths.push_back(std::move(report));
    }
  }
  for (const PathReport& path : local_.Paths()) {
    paths.push_back(PathReport{self_.node_id, "local copy", "memory", path.reason});
  }
  return paths;
}

std::map<NodeId, FrameRefusals> DataPlane::frames_refused() const {
  std::map<NodeId, FrameRefusals> refused = local_events_.refused();
  for (const std::unique_ptr<DataEvents>& events : remote_events_.values) {
    if (events == nullptr) continue;
    for (const auto& [node, counts] : events->refused()) {
      FrameRefusals& sums = refused[node];
      for (size_t reason = 0; reason < counts.size(); ++reason) sums[reason] += counts[reason];
    }
  }
  return refused;
}

uint64_t DataPlane::answers_unasked() const {
  uint64_t sum = 0;
  for (const Transport* one : started_) sum += one->answers_unasked();
  return sum;
}

bool DataPlane::HaveTurned() {
  bool all = true;
  for (size_t k = 0; k < started_.size(); ++k) {
    const uint64_t turns = started_[k]->turns();
    all &= std::exchange(turns_[k], turns) != turns;
  }
  Cancel(RequestId{0});  // unknown, so it only wakes the threads
  return all;
}

}  // namespace weightmesh
