// LocalMembers: the daemon's entry point for the collectives of `weightmesh run --ddp`. There an
// *agent* takes the place of torchrun on each machine, and asks the daemon for barriers and
// all-gathers across machines. A *member* is the state machine that answers one agent.
//
// This class keeps one LocalMember for each connected agent, and passes events to them. It also
// delivers the messages between members on this same daemon, which need no network. It runs on the
// daemon's core thread.
#pragma once

#include <deque>
#include <map>
#include <memory>
#include <optional>
#include <string>

#include "daemon/core/collective/link/script_state.h"
#include "daemon/core/context/node_context.h"
#include "daemon/core/messages/events.h"

namespace weightmesh::collective {

class LocalMember;

class LocalMembers {
 public:
  // `context` must outlive this.
  explicit LocalMembers(NodeContext* context);
  ~LocalMembers();

  // An agent has made a request. Its first one creates its member.
  void On(const AgentRequested& event);
  // A message has come from a member on another daemon.
  void On(const MemberMessageReceived& event);
  // A message that a local member has sent has arrived, or failed.
  void On(const MemberMessageEnded& event);
  // A client's connection has closed. Returns false if it was not an agent's.
  bool On(const TrainerGone& event);
  // To be called several times a second.
  void Tick();

  bool empty() const { return members_.empty(); }
  // Whether the daemon must stay a moment longer, to tell the others that a member has left.
  bool IsAnnouncingDeparture() const;
  // Whether a script has lately called a collective. The daemon then keeps the link's queue of
  // weights short, so that collectives do not wait behind it.
  bool HasRecentCollective() const;
  // The state of the script that trains the local replica of that name, for the progress report.
  // Returns nothing unless exactly one member matches.
  std::optional<ScriptState> FindScript(const std::string& replica_name) const;

 private:
  void CarryLocalMessages();

  NodeContext* const context_;
  std::map<AttachId, std::unique_ptr<LocalMember>> members_;  // by the agent's connection
  // The messages between members on this daemon that are not delivered yet.
  std::deque<SendMemberMessage> local_;
  absl::Time gathered_at_ = absl::InfinitePast();  // of the last request to all-gather
};

}  // namespace weightmesh::collective
