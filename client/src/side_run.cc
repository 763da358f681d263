// A side run is an Attachment of its own.
#include "client/src/side_run.h"

#include <algorithm>
#include <array>
#include <charconv>
#include <random>
#include <utility>

#include "client/src/attachment.h"
#include "proto/segment_seal.h"

namespace weightmesh::client {
namespace {

constexpr char kWaits[] = "waits for exact weights";

uint32_t Windows(uint64_t parameters, uint64_t window_min, uint64_t windows_max) {
  return static_cast<uint32_t>(std::clamp<uint64_t>(parameters / window_min, 1, windows_max));
}

std::string NameAfter(const std::string& run_id, uint64_t number, const char* purpose) {
  size_t kept = std::min<size_t>(run_id.size(), 200);
  while (kept > 0 && (run_id[kept] & 0xc0) == 0x80) --kept;  // not within a character
  std::array<char, 16> digits = {};
  char* const end = std::to_chars(digits.begin(), digits.end(), number, 16).ptr;
  return run_id.substr(0, kept) + "@" + std::string(digits.begin(), end) + "-" + purpose;
}

}  // namespace

uint32_t CopyWindows(uint64_t parameters) { return Windows(parameters, 1'500'000, 16); }
uint32_t MeanWindows(uint64_t parameters) { return Windows(parameters, 750'000, 32); }

std::string SideRunId(const AttachPlan& plan, const char* purpose,
                      std::initializer_list<uint64_t> numbers) {
  const std::string& run_id = plan.request.run_id;
  uint64_t hash = XXH3_64bits(run_id.data(), run_id.size());
  for (const uint64_t number : numbers) hash = XXH3_64bits_withSeed(&number, sizeof number, hash);
  return NameAfter(run_id, hash, purpose);
}

std::string EarlierTransferId(const AttachPlan& plan, uint64_t meeting) {
  return NameAfter(plan.request.run_id, meeting, "table");
}

SideMeeting JoinMeeting(const AttachPlan& plan, uint64_t donor, uint64_t ticket) {
  return {SideRunId(plan, "join", {ticket}), 2, std::chrono::seconds(10), donor, ticket,
          attach::kWeightsTransfer};
}

uint64_t NewTicket(uint32_t window) {
  std::random_device random;
  return uint64_t{1} << 63 | uint64_t{random()} << 31 | uint64_t{random()} << 8 | window;
}

SideRun::SideRun(const AttachPlan& plan, SideMeeting meeting, std::function<bool()> ends_wait)
    : socket_path_(plan.socket_path),
      replica_name_(plan.request.replica_name),
      meeting_(std::move(meeting)),
      ends_wait_(std::move(ends_wait)),
      attachment_(std::make_unique<Attachment>()) {}

SideRun::~SideRun() = default;

weightmesh_options SideRun::Options() {
  weightmesh_options options = WEIGHTMESH_INIT(weightmesh_options);
  options.socket_path = socket_path_.c_str();
  options.run_id = meeting_.run_id.c_str();
  options.replica_name = replica_name_.c_str();
  options.replicas_min = meeting_.replicas;
  options.segments = WEIGHTMESH_SEGMENTS_AUTO;
  options.slots = kSlotsMin;
  options.start_patience_ms = std::max<int64_t>(meeting_.patience.count(), 1);
  options.rejoin_timeout_ms = WEIGHTMESH_NEVER_REJOIN;
  options.counts_steps = options.is_transfer = 1;
  options.seed = meeting_.ticket;
  options.guest = meeting_.guest;
  options.settings = meeting_.settings;
  if (ends_wait_ == nullptr) return options;
  options.progress = [](const char*, void* side) {
    return static_cast<SideRun*>(side)->ends_wait_() ? 1 : 0;
  };
  options.progress_context = this;
  return options;
}

Status SideRun::Attach(const weightmesh_options& options, std::span<float> window) {
  if (ends_wait_ != nullptr && ends_wait_()) return Interrupted();
  const uint64_t size = window.size();
  const weightmesh_tensor tensor = {"window", &size, 1, 0, 0, {}};
  data_ = window.data();
  weights_.data = &data_;
  weights_.count = 1;
  weightmesh_joined joined = {};
  attachment_->progress().BeginCall(kWaits);
  return attachment_->Enter(Entry::kFoundOnly, &options, &tensor, &weights_, &joined);
}

// The founder with the highest step gives the first weights.
Status SideRun::Copy(std::span<float> window, bool holds) {
  weightmesh_options options = Options();
  options.wire = WEIGHTMESH_INT8;  // no round follows, and its arena is the smallest that fits
  options.allow_different_init = WEIGHTMESH_COPY_FIRST;
  options.start_step = holds ? 1 : 0;
  if (Status status = Attach(options, window); !status.ok()) return status;
  Status status = CheckHolder();
  Leave();
  return status;
}

Status SideRun::OpenWithCopy(std::span<float> window, uint64_t rank) {
  weightmesh_options options = Options();
  options.allow_different_init = WEIGHTMESH_COPY_FIRST;
  options.start_step = rank;
  return Attach(options, window);
}

Status SideRun::CheckHolder() {
  weightmesh_totals totals = {};
  (void)attachment_->Stats(&totals);
  return totals.step == 1 ? Status{} : Alone("the replica that had the values is gone");
}

Status SideRun::Open(std::span<float> window) {
  weightmesh_options options = Options();
  options.allow_different_init = 1;
  return Attach(options, window);
}

Status SideRun::Average(uint32_t number, double epsilon, uint64_t timeout_ms,
                        weightmesh_agreement* result) {
  if (ends_wait_ != nullptr && ends_wait_()) return Interrupted();
  attachment_->progress().BeginCall(kWaits);
  attachment_->Salt(number);
  return attachment_->Consensus(&weights_, epsilon, timeout_ms, result);
}

void SideRun::OnlyReceive() { attachment_->OnlyReceive(); }

void SideRun::Leave() { (void)attachment_->Leave(); }

void SideRun::Cut(const ForkLock& lock) { attachment_->Cut(lock); }

}  // namespace weightmesh::client
