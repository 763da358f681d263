// The background threads that run the sync protocol of local_steps="auto".
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// The *mailbox* is shared memory with the daemon, with one *slot* per datagram. The two sides pass
// *notes* about slots: the library says kSend, and kRead when it is done with a datagram that has
// arrived. The daemon announces arrivals, and says kSent when a slot is free again.
//
// The mailbox thread moves datagrams between there and the Protocol, within the user's bandwidth
// limit. It parses and serializes them outside the lock, so that the trainer rarely waits for it.
// The *reducer* threads compute outer steps.
//
// Start opens the mailbox and starts the threads, which run ServeMailbox and Reduce until `status_`
// is an error. The trainer calls Wake after it has queued work, which rings the eventfd
// `doorbell_`.
//
// State of the mailbox thread:
// - `sent_bytes_` has one entry for each outgoing slot, so its size is the number of those.
//   `free_slots_` lists the ones without a datagram in flight.
// - `inbound_` and `outbound_` enforce the bandwidth limit. Spend charges bytes, and is_open() says
//   whether more may pass. `arrived_` holds the datagrams that wait for `inbound_`.
// - `datagram_bytes_` has the recommended size for each peer. `last_receiver_` is the peer that has
//   most recently confirmed a datagram.
// - `served_at_` is the last run of Serve.
//
// Each datagram has a fixed cost. So while the reducers are busy, one that is not full *lingers*
// for a moment, and more outer steps can join it. That moment counts from `linger_began_at_`, the
// last time at which datagrams of any size could leave.
#include "client/src/sync/global/global_worker.h"

#include <poll.h>
#include <pthread.h>
#include <sys/eventfd.h>

#include <cfenv>
#include <csignal>
#include <numeric>
#include <random>
#include <system_error>

#include "client/src/link/fork_safe_socket.h"

namespace weightmesh::client {
namespace {

// The mailbox has up to this many slots for each replica, so that several datagrams can be in
// flight to it. It has fewer if they would exceed kMailboxBytesWanted of shared memory.
constexpr uint64_t kSlotsPerPeer = 3;
constexpr uint64_t kMailSlotsMin = 24;
constexpr uint64_t kMailboxBytesWanted = 64 << 20;
// Small messages are packed into datagrams of at least this size on any link, since each datagram
// has a fixed cost in both daemons.
constexpr size_t kDatagramBytesMin = 4096;
// Under a bandwidth limit, a datagram holds at most this much time's worth. A larger one would keep
// the other replicas waiting.
constexpr double kCappedDatagramSeconds = 0.05;
// The time constant of the link's measured rate. A shorter one follows single bursts.
constexpr double kRateSeconds = 4;
// While more outer steps are computed, a datagram that is not full waits for the shorter of these
// two. That saves the daemons work, and adds little to the latency.
constexpr double kLingerSeconds = 0.03;
constexpr double kLingerSteps = 0.125;
constexpr std::chrono::seconds kMailReportInterval{1};

// The number of slots in each of the two directions. The daemon needs one for each replica, and
// keeps a third of them free.
uint32_t SlotsFor(uint64_t replicas, uint64_t slot_bytes) {
  const uint64_t slots =
      std::clamp(kMailboxBytesWanted / 2 / slot_bytes, replicas * 3 / 2, kSlotsPerPeer * replicas);
  return std::clamp<uint64_t>(slots, kMailSlotsMin, mail::kSlotsMax);
}

uint64_t RandomSeed() {
  std::random_device random;
  return uint64_t{random()} << 32 | random();
}

}  // namespace

GlobalWorker::GlobalWorker(global::GlobalModel* model, Options options)
    : options_(std::move(options)),
      layout_(model->layout()),
      protocol_(model, options_.replica_low, RandomSeed()) {
  protocol_.context().trainer.step = options_.step;
  // A joiner first fetches an 8-bit copy of the model, unless the model is small.
  if (options_.joins && layout_.parameters >= global::JoinProgress::kQuantizedParametersMin)
    protocol_.BeginQuantizedJoin();
}

// Stops the threads. The mailbox thread's loop ends at any error in `status_`, so this sets one.
GlobalWorker::~GlobalWorker() {
  {
    const auto lock = Lock();
    status_.code = WEIGHTMESH_ALONE;
    reducers_.Stop();
    Wake();
  }
  for (std::thread& thread : threads_) thread.join();
}

// Opens the mailbox, and starts its thread and the reducers.
Status GlobalWorker::Start() {
  doorbell_ = UniqueFd(AboveStandardStreams(eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK)));
  if (!doorbell_.valid()) return Resources("the system gives no descriptor: " + OpenFilesCure());
  Mailbox::News news;
  Status status = OpenMailbox(options_.replicas, &news);
  if (status.ok()) status = Serve(news);
  try {
    // Thread 0 serves the mailbox, and the others are the reducers.
    for (uint32_t k = 0; status.ok() && k <= options_.reducers; ++k) {
      threads_.emplace_back(&GlobalWorker::RunThread, this,
                            k == 0 ? &GlobalWorker::ServeMailbox : &GlobalWorker::Reduce);
    }
  } catch (const std::system_error& error) {
    return Resources(std::string("the system gives the global model no thread: ") + error.what() +
                     "; raise the trainer's limit of threads (ulimit -u, pids.max)");
  }
  return status;
}

void GlobalWorker::Wake() {
  (void)eventfd_write(doorbell_.get(), 1);
  reducers_.Wake();
}

// Wakes the trainer if it waits in Await.
void GlobalWorker::NotifyProgress() {
  has_progress_ = true;
  progressed_.notify_all();
}

// Whether datagrams that are not full should wait a moment, because more outer steps are coming.
bool GlobalWorker::ShouldLinger() {
  const double seconds =
      std::min(kLingerSeconds, kLingerSteps * protocol_.context().trainer.step_seconds);
  return reducers_.is_busy() &&
         Clock::now() < linger_began_at_ + std::chrono::duration<double>(seconds);
}

// The frame of every background thread. When one ends, the reducers and the trainer are told.
void GlobalWorker::RunThread(void (GlobalWorker::*loop)()) {
  sigset_t all;  // signals are for the trainer's threads
  sigfillset(&all);
  pthread_sigmask(SIG_BLOCK, &all, nullptr);
  // All replicas must compute the same bits, even if a trainer has chosen to flush subnormal
  // numbers.
  std::fesetenv(FE_DFL_ENV);
  try {
    (this->*loop)();
  } catch (const std::bad_alloc&) {
    const auto lock = Lock();
    status_ = Alone("out of memory");
  }
  const auto lock = Lock();
  reducers_.Stop();
  NotifyProgress();
}

// Opens a mailbox for that many replicas. If it replaces a smaller one, the datagrams in that one
// are lost, so the protocol stops waiting for their confirmation.
Status GlobalWorker::OpenMailbox(uint64_t replicas, Mailbox::News* news) {
  {
    const auto lock = Lock();
    for (uint32_t slot = 0; slot < sent_bytes_.size(); ++slot) protocol_.Sent(slot);
  }
  const auto slot_bytes =
      static_cast<uint32_t>(AlignUp(global::DatagramBytesMax(layout_), kRegionAlignment));
  const uint32_t slots = SlotsFor(replicas, slot_bytes);
  arrived_.clear();
  sent_bytes_.assign(slots, 0);
  free_slots_.resize(slots);
  std::iota(free_slots_.begin(), free_slots_.end(), 0);
  return mailbox_.Open(options_.socket_path,
                       {options_.replica_high, options_.replica_low, slots, slot_bytes}, news);
}

// The loop of the mailbox thread. It wakes for the daemon's notes, for new work, and for each tick.
void GlobalWorker::ServeMailbox() {
  Status status;
  while (status.ok()) {
    pollfd watched[] = {{mailbox_.fd(), POLLIN, 0}, {doorbell_.get(), POLLIN, 0}};
    poll(watched, 2, static_cast<int>(1000 * tick_seconds_));
    eventfd_t rings = 0;
    if (watched[1].revents != 0) (void)eventfd_read(doorbell_.get(), &rings);
    Mailbox::News news;
    if (watched[0].revents != 0) status = mailbox_.Receive(&news);
    if (status.ok() && news.membership.has_value()) {
      // The run may have grown. A new mailbox loses datagrams, so the old one is kept unless it has
      // too few slots to work, or less than half of the wanted number.
      const size_t replicas = news.membership->size();
      const size_t slots = sent_bytes_.size();
      const bool is_too_small =
          replicas >= slots || SlotsFor(replicas, mailbox_.Slot(0).size()) > 2 * slots;
      if (is_too_small) status = OpenMailbox(replicas, &news);
    }
    if (status.ok()) status = Serve(news);
    if (status.ok() && served_at_ >= report_due_) status = Report();
  }
  const auto lock = Lock();
  status_ = status;
}

// One iteration of the mailbox thread, in three phases:
// 1. Without the lock, it parses the datagrams that have arrived.
// 2. With the lock, it gives them to the protocol, and takes the datagrams to send.
// 3. Without the lock, it serializes those.
// `notes` and `datagrams` have one element for each datagram, the incoming ones first. A damaged
// one is empty in `datagrams`. At the end all notes go to the daemon, which frees the slots of the
// incoming datagrams, and sends the outgoing ones.
Status GlobalWorker::Serve(const Mailbox::News& news) {
  using Kind = mail::Note::Kind;
  std::vector<mail::Note> notes;
  std::vector<std::optional<global::Datagram>> datagrams;
  const double seconds = std::chrono::duration<double>(Clock::now() - begun_).count();
  inbound_.SetTime(seconds, rate_max_);
  outbound_.SetTime(seconds, rate_max_);
  for (const mail::Note& note : news.notes) {
    if (note.kind != Kind::kSent) arrived_.push_back(note);
  }
  for (; !arrived_.empty() && inbound_.is_open(); arrived_.pop_front()) {
    const mail::Note& note = arrived_.front();
    inbound_.Spend(note.bytes);
    datagrams.push_back(global::ReadDatagram(mailbox_.Slot(note.slot).first(note.bytes),
                                             options_.lineage, layout_));
    notes.push_back({note.peer, Kind::kRead, note.slot, note.bytes});
  }

  auto lock = Lock();
  if (!status_.ok()) return status_;
  const Clock::time_point now = Clock::now();
  const std::chrono::duration<double> pause = now - served_at_;
  served_at_ = now;
  protocol_.SetTime(std::chrono::duration<double>(now - begun_).count());
  if (news.membership.has_value()) protocol_.SetMembership(*news.membership);
  tick_seconds_ = global::Protocol::kTickSeconds * protocol_.context().TimerSlowdown();
  // The link's rate is measured only over the time in which datagrams are in flight.
  const bool were_any_in_flight = free_slots_.size() < sent_bytes_.size();
  if (were_any_in_flight) unmeasured_seconds_ += pause.count();
  for (const mail::Note& note : news.notes) {
    if (note.kind == Kind::kSent) OnSent(note);
  }
  // The protocol calls this between two messages, so that the trainer need not wait for all of
  // them.
  const auto yield_lock = [&] {
    lock.unlock();
    lock = Lock();
  };
  for (size_t k = 0; k < datagrams.size(); ++k) {
    traffic_.bytes_received += notes[k].bytes;
    if (datagrams[k].has_value()) protocol_.Receive(notes[k].peer, *datagrams[k], yield_lock);
  }
  const size_t incoming = notes.size();
  TakeDatagrams(&notes, &datagrams);
  reducers_.Wake();
  if (incoming != 0) NotifyProgress();  // the trainer may be waiting for one of them
  lock.unlock();

  for (size_t k = incoming; k < notes.size(); ++k) {
    mail::Note& note = notes[k];
    const uint32_t bytes =
        global::WriteDatagram(*datagrams[k], options_.lineage, mailbox_.Slot(note.slot));
    sent_bytes_[note.slot] = bytes;
    // TakeDatagrams has charged an upper bound to the bandwidth limit. This refunds the difference.
    outbound_.Spend(static_cast<double>(bytes) - note.bytes);
    note.bytes = bytes;
  }
  return mailbox_.Send(notes);
}

// The daemon has sent a datagram, so its slot is free. Its bytes and the time in flight since the
// last such note (`unmeasured_seconds_`) enter two decaying sums, whose ratio is the link's rate.
void GlobalWorker::OnSent(const mail::Note& note) {
  protocol_.Sent(note.slot);
  free_slots_.push_back(note.slot);
  last_receiver_ = note.peer;
  datagram_bytes_[note.peer] = note.bytes;  // the size that the daemon recommends for that link
  const double kept = std::exp(-unmeasured_seconds_ / kRateSeconds);
  traffic_.recent_seconds = kept * traffic_.recent_seconds + unmeasured_seconds_;
  unmeasured_seconds_ = 0;
  traffic_.recent_bytes = kept * traffic_.recent_bytes + sent_bytes_[note.slot];
  traffic_.bytes_sent += sent_bytes_[note.slot];
}

// Appends the protocol's outgoing datagrams, as many as the free slots and the bandwidth limit
// allow.
void GlobalWorker::TakeDatagrams(std::vector<mail::Note>* notes,
                                 std::vector<std::optional<global::Datagram>>* datagrams) {
  // Under a cap a large datagram would keep the other replicas waiting.
  const size_t bytes_max =
      rate_max_ > 0 ? static_cast<size_t>(std::min(rate_max_ * kCappedDatagramSeconds, 1e9))
                    : SIZE_MAX;
  const size_t replicas = std::max<size_t>(protocol_.context().membership.peers().size(), 2);
  const size_t slots_per_peer = std::max<size_t>(sent_bytes_.size() / replicas, 1);
  const auto bytes_for_peer = [&](global::PeerId to) {
    return std::clamp(std::min(datagram_bytes_[to], bytes_max), kDatagramBytesMin,
                      mailbox_.Slot(0).size());
  };
  const global::Outbox::Limits limits = {
      .datagrams = slots_per_peer, .bytes = bytes_for_peer, .wants_full = ShouldLinger()};
  if (!limits.wants_full) linger_began_at_ = served_at_;
  // posted_bytes() counts all bytes ever queued. When it has grown by one datagram's size, there
  // may be a full one, and a reducer wakes this thread. The last receiver's size stands for all.
  posted_bytes_to_wake_ = protocol_.context().outbox.posted_bytes() + limits.bytes(last_receiver_);
  for (; !free_slots_.empty() && outbound_.is_open(); free_slots_.pop_back()) {
    // The result is the receiver and the datagram. The slot's number identifies it until OnSent.
    auto taken = protocol_.TakeDatagram(free_slots_.back(), limits);
    if (!taken.has_value()) break;
    uint32_t bytes = global::kDatagramHeaderBytes;
    for (const global::Message& message : taken->second.messages) bytes += BytesMax(message);
    outbound_.Spend(bytes);
    notes->push_back({taken->first, mail::Note::Kind::kSend, free_slots_.back(), bytes});
    datagrams->emplace_back(std::move(taken->second));
  }
}

mail::Report GlobalWorker::Describe() {
  const global::Context& context = protocol_.context();
  mail::Report report = {.parameters = layout_.parameters,
                         .owned_parameters = context.membership.owned_parameters(),
                         .updates = context.counts.updates,
                         .late_updates = context.counts.late_updates,
                         .repairs = context.counts.repairs,
                         .bits = static_cast<uint16_t>(bits_),
                         .is_left_out = context.is_left_out()};
  // `bits_` is 0 until the trainer's first step, and these two are not known before.
  if (bits_ != 0) {
    report.local_steps = std::lround(context.trainer.local_steps);
    report.regime = ToPublic(context.model.regime());
  }
  return report;
}

// Sends the daemon this replica's statistics, which it shows to operators.
Status GlobalWorker::Report() {
  report_due_ = served_at_ + kMailReportInterval;
  auto lock = Lock();
  const mail::Report report = Describe();
  lock.unlock();
  return mailbox_.Send(report);
}

// The loop of a reducer thread. After each outer step it wakes the mailbox thread, unless more
// steps are coming and too few bytes have been queued to fill a datagram.
void GlobalWorker::Reduce() {
  reducers_.Run([this] {
    if (ShouldLinger() && protocol_.context().outbox.posted_bytes() < posted_bytes_to_wake_) return;
    Wake();
    NotifyProgress();
  });
}

}  // namespace weightmesh::client
