// Pace: how fast a replica trains, and where its time goes; plain data.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>

namespace weightmesh {

// Bounds the length of Pace::sources, which travels in every sync.
constexpr size_t kPaceSourcesMax = 128;

// The values and fields are those of proto/weightmesh/v1/pace.proto, but shares are from 0 to 1.
enum class TrainerActivity : uint8_t { kUnknown, kWorking, kWaiting, kAveraging };

struct DdpRanks {
  uint32_t first = 0;
  uint32_t count = 0;  // 0: the trainer does not run under --ddp
  float step_seconds = 0;
  bool have_timed_out = false;

  friend bool operator==(const DdpRanks&, const DdpRanks&) = default;
};

struct LinkLoad {
  float busy_share = 0;
  float awaited_share = 0;
  float best_rate = 0;
  uint64_t slow_node = 0;

  friend bool operator==(const LinkLoad&, const LinkLoad&) = default;
};

struct Pace {
  uint64_t steps = 0;  // 0: its trainer has told nothing
  uint64_t bytes_sent = 0;
  uint64_t run_step = 0;
  bool has_failed = false;
  uint32_t idle_seconds = 0;
  float steps_per_second = 0;
  float wait_share = 0;
  float encoding_share = 0;
  float collective_share = 0;
  float owner_share = 0;
  float local_steps = 0;  // 0 without a global model
  float encoding_steps = 0;
  float cap_steps = 0;
  std::optional<float> loss = {};
  float send_rate = 0;
  float receive_rate = 0;
  float best_link_rate = 0;
  uint64_t slow_node = 0;
  std::string sources = {};
  uint32_t view = 0;
  bool is_starved = false;
  TrainerActivity activity = TrainerActivity::kUnknown;
  uint32_t activity_seconds = 0;
  DdpRanks ranks = {};
  std::optional<LinkLoad> link_load = {};

  friend bool operator==(const Pace&, const Pace&) = default;
};

// A number from a trainer or a peer may be negative, huge or NaN.
constexpr float UpTo(double most, double number) {
  return static_cast<float>(number > most ? most : number > 0 ? number : 0);
}
// Beyond any real rate or count, and far from overflowing a float.
constexpr double kPaceNumberMax = 1e15;

}  // namespace weightmesh
