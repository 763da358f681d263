// weightmesh.hpp: weightmesh.h as C++ classes. Header-only, C++17.
//
//   std::vector<weightmesh::Tensor> model = {{"layer1", {128, 16}, w1.data()}, …};
//   weightmesh::Options options;
//   options.run_id = "letters";
//   options.replicas_min = 4;
//   weightmesh::Replica replica(options, model);  // waits for the other three
//   for (…) {
//     TrainOneStep();
//     const weightmesh::RoundResult round = replica.Exchange(model);  // mixes in place
//     replica.Report("loss", loss);
//   }
//   replica.Leave();
//
// With local steps the library decides when to exchange, and all replicas end the loop together:
//
//   weightmesh::CourseOptions course;
//   course.local_steps = WEIGHTMESH_LOCAL_STEPS_AUTO;
//   weightmesh::Replica replica = weightmesh::Replica::Enter(options, course, model);
//   while (replica.Plan().step < steps) {
//     TrainOneStep(replica.Plan().step);
//     replica.Advance(model, steps);
//   }
//   replica.ConsensusAt(model, steps, 1e-6);
//
// Without a daemon the calls do not throw: RoundResult::alone is true, and the trainer trains on
// alone. When the daemon drains, Replica::drained() becomes true.
#ifndef WEIGHTMESH_WEIGHTMESH_HPP_
#define WEIGHTMESH_WEIGHTMESH_HPP_

#include <array>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <stdexcept>
#include <string>
#include <utility>
#include <vector>

#include "weightmesh/course.h"
#include "weightmesh/steering.h"
#include "weightmesh/types.hpp"
#include "weightmesh/weightmesh.h"

namespace weightmesh {

// A replica attached to the mesh. Only one thread at a time may use it. Moving it is cheap.
//
// If its daemon dies or drains, the replica joins the run again when the daemon is back
// (Options::rejoin_timeout_ms). A replica that was alone from the start, or has left, stays alone.
// To take part again: replica = Replica::Join(options, model). See weightmesh.h, "Alone".
class Replica {
 public:
  // Attaches, and waits until the run starts, at most start_timeout_ms. `tensors` hold the initial
  // weights. If no daemon answers, alone() is true. Any other failure throws Error.
  Replica(const Options& options, const std::vector<Tensor>& tensors) {
    Attach(options, tensors, weightmesh_attach);
  }

  // Joins a run that has started, and copies the weights of the other replicas into `tensors`: see
  // weightmesh_join. If no daemon answers, alone() is true. Any other failure throws Error.
  static Replica Join(const Options& options, const std::vector<Tensor>& tensors) {
    return Open(options, tensors, weightmesh_join);
  }

  // Attaches to a run that has not started, and joins one that has: see weightmesh_enter.
  static Replica Enter(const Options& options, const std::vector<Tensor>& tensors) {
    return Open(options, tensors, weightmesh_enter);
  }

  // The same for a replica that follows a course: see weightmesh_course_enter. Use Advance and
  // ConsensusAt with it, in place of the other calls that exchange.
  static Replica Enter(const Options& options, const CourseOptions& course,
                       const std::vector<Tensor>& tensors) {
    weightmesh_course_options given = WEIGHTMESH_INIT(weightmesh_course_options);
    given.local_steps = course.local_steps;
    given.given = (course.local_steps_from.has_value() ? WEIGHTMESH_GIVEN_START : 0) |
                  (course.outer_rate.has_value() ? WEIGHTMESH_GIVEN_OUTER_RATE : 0) |
                  (course.outer_momentum.has_value() ? WEIGHTMESH_GIVEN_OUTER_MOMENTUM : 0);
    given.local_steps_from = course.local_steps_from.value_or(0);
    given.outer_rate = course.outer_rate.value_or(0);
    given.outer_momentum = course.outer_momentum.value_or(0);
    given.record = course.record.has_value() ? &*course.record : nullptr;
    return Open(options, tensors, [&](const weightmesh_options* filled, auto... others) {
      weightmesh_options raw = *filled;
      if (options.fragments != 0) raw.peers = options.peers;
      if (options.fragments == 0 && options.wire == WEIGHTMESH_FP32) raw.wire = 0;
      return weightmesh_course_enter(&given, &raw, others...);
    });
  }

  // If Leave was not called before, the mesh treats the replica as dead.
  ~Replica() { weightmesh_detach(handle_); }
  Replica(Replica&& other) noexcept
      : handle_(std::exchange(other.handle_, nullptr)),
        alone_(other.alone_),
        drained_(other.drained_),
        first_round_(other.first_round_),
        blob_(std::move(other.blob_)),
        metric_warning_(std::move(other.metric_warning_)),
        progress_(std::move(other.progress_)),
        stream_(other.stream_),
        data_(std::move(other.data_)) {}
  Replica& operator=(Replica&& other) noexcept {
    std::swap(handle_, other.handle_);
    std::swap(alone_, other.alone_);
    std::swap(drained_, other.drained_);
    std::swap(first_round_, other.first_round_);
    std::swap(blob_, other.blob_);
    std::swap(metric_warning_, other.metric_warning_);
    std::swap(progress_, other.progress_);
    std::swap(stream_, other.stream_);
    std::swap(data_, other.data_);
    return *this;
  }
  Replica(const Replica&) = delete;
  Replica& operator=(const Replica&) = delete;

  // One round in lockstep: publishes, waits for the pulls, mixes into `tensors`.
  RoundResult Exchange(const std::vector<Tensor>& tensors) {
    return Call(tensors, weightmesh_exchange);
  }
  // One round in overlap or async, or with fragments: mixes the pulls of the last step into
  // `tensors`, publishes, and starts the pulls of this round.
  RoundResult Step(const std::vector<Tensor>& tensors) { return Call(tensors, weightmesh_step); }
  // The two halves of a round.
  RoundResult Publish(const std::vector<Tensor>& tensors) {
    return Call(tensors, weightmesh_publish);
  }
  RoundResult Mix(const std::vector<Tensor>& tensors) { return Call(tensors, weightmesh_mix); }

  // Exchanges rounds without training until all replicas agree within `epsilon`. The weights of any
  // replica are then the model. All replicas must call it: see weightmesh_consensus.
  Agreement Consensus(const std::vector<Tensor>& tensors, double epsilon, uint64_t timeout_ms = 0) {
    const weightmesh_weights weights = Point(tensors);
    weightmesh_agreement raw = WEIGHTMESH_INIT(weightmesh_agreement);
    return Agreed(weightmesh_consensus(handle_, &weights, epsilon, timeout_ms, &raw), raw);
  }

  // On a course, after each optimizer step of a loop up to `stop`: counts the step, and exchanges
  // what is due. See weightmesh_course_step.
  RoundResult Advance(const std::vector<Tensor>& tensors, uint64_t stop) {
    return Call(tensors, [stop](weightmesh_handle* handle, const weightmesh_weights* weights,
                                weightmesh_round* round) {
      return weightmesh_course_step(handle, weights, stop, round);
    });
  }
  // On a course: Consensus after the loop up to `stop`. See weightmesh_course_consensus.
  Agreement ConsensusAt(const std::vector<Tensor>& tensors, uint64_t stop, double epsilon,
                        uint64_t timeout_ms = 0) {
    const weightmesh_weights weights = Point(tensors);
    weightmesh_agreement raw = WEIGHTMESH_INIT(weightmesh_agreement);
    return Agreed(weightmesh_course_consensus(handle_, &weights, stop, epsilon, timeout_ms, &raw),
                  raw);
  }
  // On a course: the run's step, and the local steps that hold.
  weightmesh_plan Plan() {
    weightmesh_plan plan = WEIGHTMESH_INIT(weightmesh_plan);
    if (weightmesh_course_look(handle_, &plan, nullptr) != WEIGHTMESH_OK) Check(WEIGHTMESH_INVALID);
    return plan;
  }
  // On a course: for a checkpoint, and then for CourseOptions::record.
  weightmesh_record Record() {
    weightmesh_record record = WEIGHTMESH_INIT(weightmesh_record);
    if (weightmesh_course_look(handle_, nullptr, &record) != WEIGHTMESH_OK) {
      Check(WEIGHTMESH_INVALID);
    }
    return record;
  }

  // With Options::fragments: the outer step of the next rounds, see weightmesh_streaming.
  void SetOuterStep(double rate = 0.55, double momentum = 0.85) {
    weightmesh_streaming streaming = WEIGHTMESH_INIT(weightmesh_streaming);
    streaming.outer_rate = rate;
    streaming.outer_momentum = momentum;
    if (weightmesh_set_streaming(handle_, &streaming) != WEIGHTMESH_OK) Check(WEIGHTMESH_INVALID);
  }
  // Call it after loading a checkpoint into `tensors`: see weightmesh_reset_outer.
  void ResetOuter(const std::vector<Tensor>& tensors) {
    const weightmesh_weights weights = Point(tensors);
    Check(weightmesh_reset_outer(handle_, &weights));
  }

  // For WEIGHTMESH_CUDA: the stream on which the trainer changes the weights from now on.
  void SetStream(void* stream) { stream_ = stream; }

  // With Options::counts_steps, before each exchange: the optimizer steps that have led to the
  // weights.
  void SetStep(uint64_t step) {
    if (weightmesh_set_step(handle_, step, nullptr) != WEIGHTMESH_OK) Check(WEIGHTMESH_INVALID);
  }
  // The step from which to go on, after the entry and after a rejoin.
  uint64_t RunStep() {
    const weightmesh_totals totals = Stats();
    return totals.heard_step > totals.step ? totals.heard_step : totals.step;
  }

  // Shows `value` as `name` in the statistics of the daemon. There may be 16 names, each of at most
  // 63 bytes of printable UTF-8. Others are skipped, and the next round warns of the first one.
  void Report(const char* name, double value) {
    const weightmesh_status status = weightmesh_report(handle_, name, value);
    if (status != WEIGHTMESH_INVALID || name == nullptr || handle_ == nullptr) return Check(status);
    SkipMetric(weightmesh_message(handle_));
  }
  void Report(const std::string& name, double value) {
    if (HasNul(name)) return SkipMetric("the name has a NUL character: remove it");
    Report(name.c_str(), value);
  }
  // The run's mean of `name`, as weightmesh_reported gives it; none if no value is known.
  std::optional<double> Reported(const std::string& name) {
    if (HasNul(name)) return std::nullopt;
    double mean = 0;
    uint32_t replicas = 0;
    Check(weightmesh_reported(handle_, name.c_str(), &mean, &replicas));
    return replicas == 0 ? std::nullopt : std::optional<double>(mean);
  }

  // For the order of the data: see weightmesh_data_seed.
  uint64_t DataSeed() {
    uint64_t seed = 0;
    CheckLocal(weightmesh_data_seed(handle_, &seed));
    return seed;
  }

  // Call it in every step, or never: see steering.h.
  Requests PollRequests() {
    weightmesh_requests raw = WEIGHTMESH_INIT(weightmesh_requests);
    CheckLocal(weightmesh_poll_requests(handle_, &raw));
    return {raw.checkpoint, raw.stop != 0};
  }
  // Call it after every checkpoint, with Requests::checkpoint or 0. `error` is empty after a
  // success.
  void ReportCheckpoint(uint64_t request, uint64_t step, const std::string& path,
                        const std::string& error = {}) {
    CheckLocal(weightmesh_report_checkpoint(handle_, request, step, CText("path", path),
                                            error.empty() ? nullptr : error.c_str()));
  }
  // On a course: sets Requests::stop on all replicas.
  void RequestStop() { CheckLocal(weightmesh_course_request_stop(handle_)); }

  // Stores bytes for replicas that join later, which find them in blob(): step, learning rate,
  // position in the data. At most WEIGHTMESH_BLOB_BYTES_MAX bytes.
  void SetBlob(const std::string& bytes) {
    Check(weightmesh_set_blob(handle_, bytes.data(), bytes.size()));
  }

  // The bytes that another replica has stored now; empty if there are none. May take 3 s.
  std::string FetchBlob() {
    const void* blob = nullptr;
    size_t bytes = 0;
    Check(weightmesh_fetch_blob(handle_, &blob, &bytes));
    return blob != nullptr ? std::string(static_cast<const char*>(blob), bytes) : std::string();
  }

  // Totals since the attach.
  weightmesh_totals Stats() {
    weightmesh_totals totals = WEIGHTMESH_INIT(weightmesh_totals);
    Check(weightmesh_stats(handle_, &totals));
    return totals;
  }

  // Leaves the run in order; the replica is alone afterwards.
  void Leave() {
    Check(weightmesh_leave(handle_));
    alone_ = true;
  }

  // After a join the first round of this replica; 0 after an attach.
  uint64_t first_round() const { return first_round_; }
  // After a join the bytes that another trainer stored with SetBlob; empty if there are none.
  const std::string& blob() const { return blob_; }
  // True if the last call that needed the daemon found none, or if this replica has left.
  bool alone() const { return alone_; }
  // True if the daemon drains and this replica has left the run. Save the model. Then end, attach
  // to another daemon, or go on: the replica joins again when the daemon is back, after an upgrade.
  bool drained() const { return drained_; }
  // Why the last unsuccessful call failed. Valid until this thread calls message() again.
  const char* message() const { return weightmesh_message(handle_); }

 private:
  using Progress = std::function<bool(const char* message)>;

  Replica() = default;

  template <typename Function>
  static Replica Open(const Options& options, const std::vector<Tensor>& tensors,
                      const Function& function) {
    Replica replica;
    weightmesh_joined joined = WEIGHTMESH_INIT(weightmesh_joined);
    replica.Attach(options, tensors,
                   [&](const weightmesh_options* raw, const weightmesh_tensor* described,
                       const weightmesh_weights* weights, weightmesh_handle** handle) {
                     return function(raw, described, weights, &joined, handle);
                   });
    replica.first_round_ = joined.round;
    if (joined.blob != nullptr) {
      replica.blob_.assign(static_cast<const char*>(joined.blob), joined.blob_bytes);
    }
    return replica;
  }

  template <typename Function>
  void Attach(const Options& options, const std::vector<Tensor>& tensors,
              const Function& function) {
    weightmesh_options raw = WEIGHTMESH_INIT(weightmesh_options);
    Fill(options, &raw);
    stream_ = options.stream;
    if (options.progress) {
      progress_ = std::make_unique<Progress>(options.progress);
      raw.progress = [](const char* message, void* progress) {
        return (*static_cast<Progress*>(progress))(message) ? 1 : 0;
      };
      raw.progress_context = progress_.get();
    }
    std::vector<weightmesh_tensor> described(tensors.size());
    for (size_t i = 0; i < tensors.size(); ++i) {
      described[i].name = CText("a tensor's name", tensors[i].name);
      described[i].shape = tensors[i].shape.data();
      for (const int k : {0, 1}) described[i].reserved[k] = tensors[i].whole_shape[k];
      described[i].reserved[2] = tensors[i].is_table ? 1 : 0;
      described[i].rank = tensors[i].shape.size();
      described[i].kind = tensors[i].kind;
    }
    const weightmesh_weights weights = Point(tensors);
    const weightmesh_status status = function(&raw, described.data(), &weights, &handle_);
    alone_ = status == WEIGHTMESH_ALONE;
    if (status == WEIGHTMESH_OK || alone_) return;
    const Error error(status, weightmesh_message(handle_));
    weightmesh_detach(std::exchange(handle_, nullptr));
    throw error;
  }

  static bool HasNul(const std::string& text) { return text.find('\0') != std::string::npos; }

  // C would end the text at a NUL, so two different names could become one.
  static const char* CText(const char* what, const std::string& text) {
    if (!HasNul(text)) return text.c_str();
    throw Error(WEIGHTMESH_INVALID, std::string(what) + " has a NUL character: remove it");
  }

  void SkipMetric(const std::string& reason) {
    if (metric_warning_) return;
    metric_warning_ = "a metric is skipped, because " + reason;
  }

  static void Fill(const Options& options, weightmesh_options* raw) {
    if (!options.segment_bounds.empty() && options.segments != 0 &&
        options.segments != options.segment_bounds.size() - 1) {
      throw Error(WEIGHTMESH_INVALID,
                  "options.segments is not the number of segment_bounds less one: leave it 0");
    }
    raw->socket_path = CText("options.socket_path", options.socket_path);
    raw->run_id = CText("options.run_id", options.run_id);
    raw->replica_name = CText("options.replica_name", options.replica_name);
    raw->seed = options.seed;
    raw->schedule = options.schedule;
    raw->mode = options.mode;
    raw->wire = options.wire;
    raw->replicas_min = options.replicas_min;
    raw->alpha = options.alpha;
    raw->round_deadline_ms = options.round_deadline_ms;
    raw->segments = options.segments;
    if (!options.segment_bounds.empty()) {
      raw->segments = options.segment_bounds.size() - 1;
      raw->segment_bounds = options.segment_bounds.data();
    }
    raw->start_round = options.start_round;
    raw->allow_different_init = options.allow_different_init ? 1 : 0;
    if (options.copy_first_weights) raw->allow_different_init = WEIGHTMESH_COPY_FIRST;
    raw->slots = options.slots;
    raw->mix_threads = options.mix_threads;
    raw->start_timeout_ms = options.start_timeout_ms;
    raw->staleness_rounds_max = options.staleness_rounds_max;
    raw->rejoin_timeout_ms = options.rejoin_timeout_ms;
    raw->replicas_max = options.replicas_max;
    raw->peers = options.peers;
    raw->memory = options.memory;
    raw->snapshot_memory = options.snapshot_memory;
    raw->counts_steps = options.counts_steps ? 1 : 0;
    raw->start_step = options.start_step;
    raw->outside_steps = options.outside_steps;
    raw->fragments = options.fragments;
    raw->bandwidth_mbit = options.bandwidth_mbit;
    raw->requires_daemon = options.requires_daemon ? 1 : 0;
    if (options.global_memory != WEIGHTMESH_HOST) raw->global_memory = options.global_memory;
    raw->regime = options.regime;
  }

  // The result is valid until the next call of Point.
  weightmesh_weights Point(const std::vector<Tensor>& tensors) {
    data_.clear();
    decay_.clear();
    weightmesh_weights weights = WEIGHTMESH_INIT(weightmesh_weights);
    bool has_decay = false;
    for (const Tensor& tensor : tensors) {
      data_.push_back(tensor.data);
      decay_.push_back(tensor.decay);
      has_decay = has_decay || tensor.decay != 0;
    }
    if (has_decay) weights.decay = decay_.data();
    weights.data = data_.data();
    weights.count = data_.size();
    weights.stream = stream_;
    return weights;
  }

  void Check(weightmesh_status status) {
    if (status == WEIGHTMESH_DRAINED || status == WEIGHTMESH_OK) {
      drained_ = status == WEIGHTMESH_DRAINED;
    }
    alone_ = status == WEIGHTMESH_ALONE || status == WEIGHTMESH_DRAINED;
    if (status != WEIGHTMESH_OK && !alone_) {
      throw Error(status, weightmesh_message(handle_));
    }
  }

  // For a call that needs no daemon, and so says nothing about alone().
  void CheckLocal(weightmesh_status status) const {
    if (status != WEIGHTMESH_OK) throw Error(status, weightmesh_message(handle_));
  }

  Agreement Agreed(weightmesh_status status, const weightmesh_agreement& raw) {
    if (status != WEIGHTMESH_NO_CONSENSUS) Check(status);
    Agreement result;
    result.alone = alone_;
    result.agreed = status == WEIGHTMESH_OK;
    result.rounds = raw.rounds;
    result.last_round = raw.last_round;
    result.replicas = raw.replicas;
    result.consensus_distance = raw.consensus_distance;
    result.step = raw.step;
    if (raw.warning != nullptr) result.warning = raw.warning;
    result.rejoined = raw.rejoined != 0;
    return result;
  }

  template <typename Function>
  RoundResult Call(const std::vector<Tensor>& tensors, Function function) {
    const weightmesh_weights weights = Point(tensors);
    weightmesh_round raw = WEIGHTMESH_INIT(weightmesh_round);
    Check(function(handle_, &weights, &raw));
    RoundResult result;
    result.alone = alone_;
    result.round = raw.round;
    result.segments = raw.segments;
    result.in_flight = raw.in_flight != 0;
    if (raw.warning != nullptr) result.warning = raw.warning;
    if (result.warning.empty() && metric_warning_) result.warning.swap(*metric_warning_);
    result.published = raw.published != 0;
    for (size_t k = 0; k < result.pulls.size(); ++k) result.pulls[k] = raw.pulls[k];
    result.difference_squared = raw.difference_squared;
    result.wait_seconds = raw.wait_seconds;
    result.rejoined = raw.rejoined != 0;
    result.healed = raw.healed != 0;
    result.out_of_reach = raw.out_of_reach;
    result.transfer_seconds = raw.transfer_seconds;
    if (raw.blob != nullptr) {
      result.blob.assign(static_cast<const char*>(raw.blob), raw.blob_bytes);
    }
    return result;
  }

  weightmesh_handle* handle_ = nullptr;
  bool alone_ = false;
  bool drained_ = false;
  uint64_t first_round_ = 0;
  std::string blob_;
  std::optional<std::string> metric_warning_;  // empty once a round has returned it
  std::unique_ptr<Progress> progress_;         // its address must not change while the handle lives
  void* stream_ = nullptr;
  std::vector<void*> data_;  // these two are reused by every call
  std::vector<double> decay_;
};

}  // namespace weightmesh

#endif  // WEIGHTMESH_WEIGHTMESH_HPP_
