// The function of transfer.h. It lives on the caller's thread, and consists of side runs:
//
// 1. The winner's sizes are copied. Nobody has read its state yet, so all come at once.
// 2. The winner's checksums are copied, and a vote tells all which parts any replica wants.
// 3. Those parts are copied, one after the other, in a side run for each window.
#define XXH_INLINE_ALL
#include <xxhash.h>

#include <algorithm>
#include <bit>
#include <cstdio>
#include <cstring>
#include <exception>
#include <numeric>
#include <string>
#include <utility>
#include <vector>

#include "client/include/weightmesh/transfer.h"
#include "client/src/caller_struct.h"
#include "client/src/side_run.h"
#include "proto/step_record.h"

namespace weightmesh::client {
namespace {

using std::chrono::milliseconds;

constexpr uint64_t kWindowBytesDefault = uint64_t{32} << 20;
constexpr uint64_t kWindowBytesMax = uint64_t{1} << 30;
constexpr uint64_t kPartBytesMax = uint64_t{1} << 48;  // so that no sum overflows
constexpr size_t kChecksumStepBytes = size_t{1} << 20;
constexpr double kVoteEpsilon = 1e-10;
// These are also the settings of a side run, so an earlier trainer may show them in its refusal.
constexpr char kOtherRelease[] =
    "trainers before release 0.3 cannot exchange state with later ones: update all trainers of the "
    "run";

uint64_t Sum(const std::vector<uint64_t>& sizes) { return std::reduce(sizes.begin(), sizes.end()); }

// The others may have to read so many bytes before they come.
milliseconds PatienceFor(uint64_t bytes) {
  const double gigabytes = static_cast<double>(bytes) / 1e9;
  const double ms = static_cast<double>(kMeetingPatience.count()) * (1 + gigabytes);
  return milliseconds(std::min(static_cast<uint64_t>(ms), kStartTimeoutMaxMs));
}

// A side run copies floats bit for bit, whatever they mean.
std::vector<float> AsFloats(const std::vector<uint64_t>& numbers) {
  std::vector<float> floats(2 * numbers.size());
  std::memcpy(floats.data(), numbers.data(), numbers.size() * sizeof(uint64_t));
  return floats;
}

std::vector<uint64_t> AsNumbers(const std::vector<float>& floats) {
  std::vector<uint64_t> numbers(floats.size() / 2);
  std::memcpy(numbers.data(), floats.data(), numbers.size() * sizeof(uint64_t));
  return numbers;
}

Status EndedBy(const char* callback) {
  return {WEIGHTMESH_INTERRUPTED, std::string("transfer.") + callback + " ended the transfer"};
}

// The daemon may refuse a side run because a replica came late. Another try can succeed then.
Status MayPass(Status status) {
  if (status.code == WEIGHTMESH_REFUSED) status.code = WEIGHTMESH_ALONE;
  return status;
}

class StateTransfer {
 public:
  // REQUIRES: CheckTransfer has passed `given`.
  StateTransfer(AttachPlan plan, const weightmesh_transfer& given)
      : plan_(std::move(plan)),
        given_(given),
        own_sizes_(given.sizes, given.sizes + given.parts),
        roles_(given.parts, Role::kIgnores) {
    progress_.Set(plan_.progress, plan_.progress_context);
    progress_.BeginCall("waits until the replicas have compared their state");
  }

  Status Run() {
    Status status = CopySizes();
    if (!status.ok()) return status;
    status = CompareParts();
    return MayPass(status.ok() ? CopyWindows() : status);
  }

 private:
  // What this replica does about a part of the winner.
  enum class Role { kHolds, kWants, kIgnores };
  // The stretch of a part that lies in the present window, from byte `at` on.
  struct Piece {
    size_t part;
    uint64_t offset;
    size_t at;
    size_t bytes;
  };

  // The first side run has number 0, and only that one invites the guest.
  SideRun NextSideRun(milliseconds patience) {
    const uint64_t number = side_runs_++;
    return SideRun(
        plan_,
        {SideRunId(plan_, "state", {given_.meeting, number}),
         static_cast<uint32_t>(given_.replicas), patience, number == 0 ? given_.guest : 0,
         given_.meeting},
        [this, number] { return progress_.EndsWait() || (number == 0 && FindsEarlierRelease()); });
  }

  // Called each second of the wait for the others. A trainer of an earlier release waits in another
  // run, and the daemon refuses a replica with other settings there. Each look leaves a run in the
  // daemon for a while, so the looks get rarer.
  bool FindsEarlierRelease() {
    if (++waits_ < 2 || !std::has_single_bit(waits_)) return has_found_earlier_;
    SideRun look(plan_,
                 {.run_id = EarlierTransferId(plan_, given_.meeting), .settings = kOtherRelease},
                 nullptr);
    float unused = 0;
    has_found_earlier_ |= look.Open({&unused, 1}).message.find(kOtherRelease) != std::string::npos;
    return has_found_earlier_;
  }

  // Behind the sizes stand the winner's size of a window, and a hash of its name.
  Status CopySizes() {
    const std::string& name = plan_.request.replica_name;
    const uint64_t own_name = XXH3_64bits(name.data(), name.size());
    sizes_ = own_sizes_;
    sizes_.insert(sizes_.end(), {given_.window_bytes, own_name});
    std::vector<float> table = AsFloats(sizes_);
    SideRun side = NextSideRun(given_.patience_ms != 0 ? milliseconds(given_.patience_ms)
                                                       : PatienceFor(Sum(own_sizes_)));
    Status status = MayPass(side.OpenWithCopy(table, given_.rank));
    if (has_found_earlier_) return Refused(kOtherRelease);
    if (status.code == WEIGHTMESH_START_TIMEOUT) {
      status.message += " (if all replicas are there: " + std::string(kOtherRelease) + ")";
    }
    if (!status.ok()) return status;
    side.Leave();
    sizes_ = AsNumbers(table);
    has_won_ = sizes_.back() == own_name;
    if (sizes_[given_.parts] != given_.window_bytes) {
      return Refused("transfer.window_bytes differs from the winner's: give all replicas the same");
    }
    sizes_.resize(given_.parts);
    if (std::ranges::max(sizes_) <= kPartBytesMax) return {};
    return Refused(
        "the winner names a part of over 2^48 bytes: give all trainers the same release");
  }

  // Leaves the size 0 for each part that nobody wants.
  Status CompareParts() {
    std::vector<uint64_t> own(given_.parts);
    for (size_t part = 0; part < own.size(); ++part) {
      if (own_sizes_[part] != sizes_[part]) continue;
      if (Status status = Checksum(part, &own[part]); !status.ok()) return status;
    }
    std::vector<float> table = AsFloats(own);
    SideRun side = NextSideRun(PatienceFor(Sum(sizes_)));
    Status status = side.OpenWithCopy(table, has_won_ ? 1 : 0);
    if (status.ok()) status = side.CheckHolder();
    if (!status.ok()) return status;
    checksums_ = AsNumbers(table);
    std::ranges::fill(table, 0.0F);
    for (size_t part = 0; part < own.size(); ++part) {
      if (own_sizes_[part] == sizes_[part] && own[part] == checksums_[part]) {
        roles_[part] = Role::kHolds;
      } else if (given_.wants(part, sizes_[part], given_.context) != 0) {
        roles_[part] = Role::kWants;
        table[part] = 1;
      }
    }
    weightmesh_agreement ignored = {};
    status = side.Average(0, kVoteEpsilon, 0, &ignored);
    side.Leave();
    // One vote gives a mean of 1 / replicas.
    const double least = 0.25 / static_cast<double>(given_.replicas);
    for (size_t part = 0; status.ok() && part < own.size(); ++part) {
      if (table[part] > least) continue;
      if (roles_[part] == Role::kWants) return Alone("the vote on the state has lost a replica");
      sizes_[part] = 0;
    }
    return status;
  }

  Status Checksum(size_t part, uint64_t* checksum) {
    const uint64_t size = sizes_[part];
    std::vector<char> buffer(std::min<uint64_t>(size, kChecksumStepBytes));
    XXH3_64bits_reset(&hash_);
    for (uint64_t offset = 0; offset < size; offset += buffer.size()) {
      const size_t bytes = std::min<uint64_t>(buffer.size(), size - offset);
      if (given_.read(part, offset, buffer.data(), bytes, given_.context) != 0) {
        return EndedBy("read");
      }
      XXH3_64bits_update(&hash_, buffer.data(), bytes);
      if (progress_.EndsWait()) return Interrupted();
    }
    *checksum = XXH3_64bits_digest(&hash_);
    return {};
  }

  Status CopyWindows() {
    const uint64_t total = Sum(sizes_);
    const uint64_t windows = (total + given_.window_bytes - 1) / given_.window_bytes;
    size_t part = 0;
    uint64_t offset = 0;
    std::vector<float> window;
    for (uint64_t k = 0; k < windows; ++k) {
      progress_.TellLater("waits until the replicas have one state [part " + std::to_string(k + 1) +
                          " of " + std::to_string(windows) + "]");
      const size_t bytes = std::min(given_.window_bytes, total - k * given_.window_bytes);
      std::vector<Piece> pieces;
      for (size_t at = 0; at < bytes; at += pieces.back().bytes) {
        for (; offset == sizes_[part]; offset = 0) ++part;
        pieces.push_back({part, offset, at, std::min<uint64_t>(bytes - at, sizes_[part] - offset)});
        offset += pieces.back().bytes;
      }
      window.assign((bytes + sizeof(float) - 1) / sizeof(float), 0);
      if (Status status = CopyWindow(pieces, window); !status.ok()) return status;
    }
    return {};
  }

  // A replica that holds all pieces has the winner's window then, so nothing is sent to it.
  Status CopyWindow(const std::vector<Piece>& pieces, std::span<float> window) {
    char* const bytes = reinterpret_cast<char*>(window.data());
    for (const auto& [part, offset, at, count] : pieces) {
      if (roles_[part] != Role::kHolds) continue;
      if (given_.read(part, offset, bytes + at, count, given_.context) != 0) return EndedBy("read");
    }
    if (Status status = NextSideRun(kMeetingPatience).Copy(window, has_won_); !status.ok()) {
      return status;
    }
    for (const auto& [part, offset, at, count] : pieces) {
      if (offset == 0) XXH3_64bits_reset(&hash_);
      XXH3_64bits_update(&hash_, bytes + at, count);
      if (offset + count == sizes_[part] && XXH3_64bits_digest(&hash_) != checksums_[part]) {
        return {has_won_ ? WEIGHTMESH_INVALID : WEIGHTMESH_ALONE,
                "part " + std::to_string(part) +
                    " of the state has changed during the transfer: the winner must send a copy"};
      }
      if (roles_[part] != Role::kWants) continue;
      if (given_.write(part, offset, bytes + at, count, given_.context) != 0) {
        return EndedBy("write");
      }
    }
    return {};
  }

  XXH3_state_t hash_ = {};  // of the part that is being read or received
  const AttachPlan plan_;
  const weightmesh_transfer given_;
  const std::vector<uint64_t> own_sizes_;
  std::vector<Role> roles_;
  std::vector<uint64_t> sizes_;      // the winner's
  std::vector<uint64_t> checksums_;  // the winner's
  ProgressCaller progress_;
  uint64_t side_runs_ = 0;
  uint64_t waits_ = 0;
  bool has_found_earlier_ = false;
  bool has_won_ = false;
};

Status CheckRange(const char* name, uint64_t value, uint64_t least, uint64_t most) {
  if (least <= value && value <= most) return {};
  return Invalid(std::string("transfer.") + name + " is " + std::to_string(value) + ": give " +
                 std::to_string(least) + " to " + std::to_string(most));
}

Status CheckTransfer(const weightmesh_transfer& given) {
  for (const Status& status : {
           CheckRange("meeting", given.meeting, 1, UINT64_MAX),
           CheckRange("replicas", given.replicas, 2, kReplicasMinMax),
           CheckRange("parts", given.parts, 1, WEIGHTMESH_PARTS_MAX),
           CheckRange("window_bytes", given.window_bytes, sizeof(float), kWindowBytesMax),
           CheckRange("rank", given.rank, 0, kStepMax),
           CheckRange("patience_ms", given.patience_ms, 0, kStartTimeoutMaxMs),
       }) {
    if (!status.ok()) return status;
  }
  if (given.window_bytes % sizeof(float) != 0) {
    return Invalid("transfer.window_bytes is no multiple of 4: round it");
  }
  if (given.sizes == nullptr || given.read == nullptr || given.wants == nullptr ||
      given.write == nullptr) {
    return Invalid("transfer.sizes, read, wants or write is null: give all of them");
  }
  const uint64_t largest = *std::max_element(given.sizes, given.sizes + given.parts);
  return CheckRange("sizes[]", largest, 0, kPartBytesMax);
}

// A plan with the replica's names, their defaults filled in, and its options.progress.
Status PlanNames(const weightmesh_options* given, AttachPlan* plan) {
  weightmesh_options all;
  if (Status status = ReadStruct("options", given, &all); !status.ok()) return status;
  weightmesh_options options = WEIGHTMESH_INIT(weightmesh_options);
  options.socket_path = all.socket_path;
  options.run_id = all.run_id;
  options.replica_name = all.replica_name;
  options.progress = all.progress;
  options.progress_context = all.progress_context;
  float value = 0;
  void* const data = &value;
  const weightmesh_tensor tensor = {"any", nullptr, 0, 0, 0, {}};
  weightmesh_weights weights = WEIGHTMESH_INIT(weightmesh_weights);
  weights.data = &data;
  weights.count = 1;
  Weights unused;
  return MakeAttachPlan(&options, &tensor, &weights, plan, &unused);
}

Status TransferState(const weightmesh_options* options, const weightmesh_transfer* given) {
  if (options == nullptr || given == nullptr) {
    return Invalid("options or transfer is null: pass both");
  }
  weightmesh_transfer transfer;
  if (Status status = ReadStruct("transfer", given, &transfer); !status.ok()) return status;
  if (transfer.window_bytes == 0) transfer.window_bytes = kWindowBytesDefault;
  AttachPlan plan;
  Status status = CheckTransfer(transfer);
  if (status.ok()) status = PlanNames(options, &plan);
  return status.ok() ? StateTransfer(std::move(plan), transfer).Run() : status;
}

}  // namespace
}  // namespace weightmesh::client

weightmesh_status weightmesh_transfer_state(const weightmesh_options* options,
                                            const weightmesh_transfer* transfer, char* message,
                                            size_t message_bytes) {
  const auto tell = [&](weightmesh_status code, const char* text) {
    if (message != nullptr) std::snprintf(message, message_bytes, "%s", text);
    return code;
  };
  try {
    const weightmesh::client::Status status = weightmesh::client::TransferState(options, transfer);
    return tell(status.code, status.message.c_str());
  } catch (const std::exception& error) {
    return tell(WEIGHTMESH_RESOURCES, error.what());
  }
}
