// The trainer's side of the *mailbox*, through which it sends datagrams to other replicas by way of
// its daemon. local_steps="auto" moves all its weight updates that way.
//
// The bytes lie in a *window* of shared memory, which has `slots` outgoing buffers and as many
// incoming ones. Short *notes* on a socket pass those slots back and forth (proto/mail.h). This
// file opens the connection, maps the window, and validates the daemon's notes. ALONE means that
// the daemon is gone.
#include "client/src/link/mailbox.h"

#include <poll.h>

#include <algorithm>
#include <utility>

#include "client/src/base/host_mapping.h"

namespace weightmesh::client {
namespace {

// How long the daemon may take to open the mailbox. Registering its memory with a transport can
// take seconds.
constexpr std::chrono::seconds kMailAnswerTime{30};

}  // namespace

void Mailbox::Close() {
  channel_.Close();
  if (window_ != nullptr) UnmapHostMemory(std::exchange(window_, nullptr), request_.window_bytes());
}

// Requests a mailbox, and waits for both its memory and the first list of the run's replicas.
Status Mailbox::Open(const std::string& socket_path, const mail::Request& request, News* news) {
  Close();
  request_ = request;
  *news = {};
  Status status = channel_.Connect(socket_path);
  // After a failure the daemon's answer has the cause.
  if (status.ok()) {
    (void)channel_.Send(attach::MessageType::kMailRequest, mail::Encode(std::vector{request}),
                        Clock::now() + kMailAnswerTime);
  }
  while (status.ok() && (window_ == nullptr || !news->membership.has_value()))
    status = ReceiveOne(news);
  return status;
}

// Handles one message of the daemon: the window's descriptor, a refusal, the list of replicas, or
// notes. Other types are ignored.
Status Mailbox::ReceiveOne(News* news) {
  attach::MessageType type;
  std::string payload;
  if (Status status = channel_.Receive(Clock::now() + kMailAnswerTime, &type, &payload);
      !status.ok()) {
    return Alone(status.message);
  }
  const std::vector<UniqueFd> descriptors = channel_.TakeDescriptors();
  if (type == attach::MessageType::kArena && descriptors.size() == 1 && window_ == nullptr) {
    return MapHostMemory("mailbox bytes", descriptors[0].get(), request_.window_bytes(), &window_);
  }
  if (attach::AttachReply refusal;
      type == attach::MessageType::kAttachReply && attach::Decode(payload, &refusal)) {
    const std::string text = "weightmeshd at " + channel_.socket_path() +
                             " gives the global model no mailbox: " + refusal.message;
    return refusal.code == attach::ReplyCode::kUnavailable ? Alone(text) : Refused(text);
  }
  if (type == attach::MessageType::kMailMembership)
    news->membership = mail::Decode<mail::Member>(payload);
  if (type != attach::MessageType::kMailNotes) return {};
  for (const mail::Note& note : mail::Decode<mail::Note>(payload)) {
    // kSent returns an outgoing slot. Other notes announce a datagram, which must fit its slot.
    const bool is_valid = note.kind == mail::Note::Kind::kSent
                              ? note.slot < request_.slots
                              : note.slot < 2 * request_.slots && note.bytes <= request_.slot_bytes;
    if (is_valid) news->notes.push_back(note);
  }
  return {};
}

Status Mailbox::Receive(News* news) {
  Status status;
  for (pollfd watched = {fd(), POLLIN, 0}; status.ok() && poll(&watched, 1, 0) > 0;)
    status = ReceiveOne(news);
  return status;
}

Status Mailbox::Send(const mail::Report& report) {
  return channel_.Send(attach::MessageType::kMailReport, mail::Encode(std::vector{report}),
                       Clock::now() + kMailAnswerTime);
}

Status Mailbox::Send(std::span<const mail::Note> notes) {
  Status status;
  while (status.ok() && !notes.empty()) {
    const auto some = notes.first(std::min<size_t>(notes.size(), mail::kNotesMax));
    status = channel_.Send(attach::MessageType::kMailNotes,
                           mail::Encode(std::vector(some.begin(), some.end())),
                           Clock::now() + kMailAnswerTime);
    notes = notes.subspan(some.size());
  }
  return status;
}

}  // namespace weightmesh::client
