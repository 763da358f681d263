// Test data is asked for like a segment, but of a run and a replica that cannot exist.
#include "daemon/runtime/doctor/test_pulls.h"

#include <algorithm>
#include <utility>
#include <variant>

namespace weightmesh {
namespace {

constexpr RunKey kTestRun = 0;
constexpr Round kTestRound{1};
constexpr ReplicaId kHostData{0, 1};
constexpr ReplicaId kGpuData{0, 2};

}  // namespace

absl::StatusOr<std::unique_ptr<TestPulls>> TestPulls::Create(SnapshotDevices* devices,
                                                             DataPlane* data_plane,
                                                             Executor* executor) {
  std::unique_ptr<TestPulls> pulls(new TestPulls(devices, data_plane));
  auto timer = Timer::Create(executor, [pulls = pulls.get()] { pulls->EndTurn(); });
  if (!timer.ok()) return timer.status();
  pulls->end_of_turn_ = *std::move(timer);
  return pulls;
}

bool TestPulls::ServeIfTest(const Event& event) {
  const auto* const asked = std::get_if<PullRequested>(&event);
  if (asked == nullptr || asked->request.run_key != kTestRun) return false;
  Serve(asked->request);
  return true;
}

void TestPulls::Observe(const Event& event) {
  if (const auto* answered = std::get_if<PullAnswered>(&event)) {
    const auto pull = open_.find(answered->answer.request_id);
    if (pull == open_.end()) return;
    pull->second.verdict = answered->answer.verdict;
    is_receiving_ = answered->answer.verdict == wire::Verdict::kData;
  } else if (const auto* ended = std::get_if<PullEnded>(&event)) {
    if (Value(ended->request_id) > kFirstId) OnPullEnded(ended->request_id, ended->end);
  } else if (const auto* sent = std::get_if<SendEnded>(&event)) {
    if (Value(sent->send_id) != last_send_) return;
    sending_ = false;
    end_of_turn_->Set(Executor::Now() + kTurn);
  }
}

// --- the reader ---

void TestPulls::Pull(NodeId source, uint32_t halvings, std::shared_ptr<TestMemory> landing,
                     Done done) {
  PullRequest request;
  request.peer = source;
  request.request_id = RequestId{++last_request_};
  request.run_key = kTestRun;
  request.source = landing->region().kind == MemoryKind::kHost ? kHostData : kGpuData;
  request.round = kTestRound;
  request.segment = SegmentId{halvings};
  const MemoryRegion region = PartOf(landing->region(), 0, kTestPieceBytes >> halvings);
  open_[request.request_id] = OpenPull{std::move(landing), std::move(done)};
  is_receiving_ = false;
  data_plane_->Pull(request, region);
}

void TestPulls::Cancel() {
  for (const auto& [request, pull] : open_) data_plane_->Cancel(request);
}

void TestPulls::OnPullEnded(RequestId request, PullEnd end) {
  const auto pull = open_.extract(request);
  if (pull.empty()) return;
  std::string problem = "the link broke";
  if (end == PullEnd::kLanded) problem = "";
  if (end == PullEnd::kNoData) {
    problem = pull.mapped().verdict == wire::Verdict::kBusy
                  ? "it is busy: another daemon measures it, or a trainer attaches"
                  : "it has no test data";
  }
  pull.mapped().done(std::move(problem));
}

// --- the source ---

void TestPulls::Serve(const PullRequest& request) {
  PullAnswer answer = AnswerTo(request, Prepare(request));
  answer.round = kTestRound;
  if (answer.verdict != wire::Verdict::kData) return data_plane_->Answer(answer);
  reader_ = request.peer;
  sending_ = true;
  end_of_turn_->Set(absl::InfiniteFuture());
  const uint64_t bytes = kTestPieceBytes >> std::min(Value(request.segment), kTestHalvingsMax);
  data_plane_->Send(answer, PartOf(memory_->region(), 0, bytes), SendId{++last_send_});
}

void TestPulls::EndTurn() {
  if (data_plane_->is_registering()) return end_of_turn_->Set(Executor::Now() + kTurn);
  memory_ = nullptr;
}

// Allocates here, on the core's thread: the memory is small, and this happens once in a turn. But
// while the memory of a trainer is registered, which may take seconds, the core would have to wait.
wire::Verdict TestPulls::Prepare(const PullRequest& request) {
  if (sending_ || (memory_ != nullptr && reader_ != request.peer)) return wire::Verdict::kBusy;
  const MemoryKind kind = request.source == kGpuData ? MemoryKind::kCuda : MemoryKind::kHost;
  if (memory_ != nullptr && memory_->region().kind == kind) return wire::Verdict::kData;
  if (data_plane_->is_registering()) return wire::Verdict::kBusy;
  const absl::StatusOr<Device*> device =
      kind == MemoryKind::kHost ? devices_->host() : devices_->AnyGpu();
  if (!device.ok()) return wire::Verdict::kDead;
  absl::StatusOr<std::shared_ptr<TestMemory>> memory = TestMemory::Make(*device, data_plane_);
  if (!memory.ok()) return wire::Verdict::kDead;
  memory_ = *std::move(memory);
  return wire::Verdict::kData;
}

void TestPulls::Stop() {
  if (memory_ != nullptr) memory_->DataPlaneStops();
  for (const auto& [request, pull] : open_) pull.landing->DataPlaneStops();
}

}  // namespace weightmesh
