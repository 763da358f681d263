// LocalMembers: the daemon's entry point for the collectives of `weightmesh run --ddp`. It keeps
// one LocalMember for each connected agent, passes events to them, and delivers the messages
// between members on this same daemon. Core thread.
#pragma once

#include <deque>
#include <map>
#include <memory>
#include <optional>
#include <string>

#include "daemon/core/collective/script_state.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/node/node_context.h"

namespace weightmesh::collective {

class LocalMember;

class LocalMembers {
 public:
  // `context` must outlive this.
  explicit LocalMembers(NodeContext* context);
  ~LocalMembers();

  void On(const AgentRequested& event);
  void On(const MemberMessageReceived& event);
  void On(const MemberMessageEnded& event);
  // Returns false if that connection was not an agent's.
  bool On(const TrainerGone& event);
  // To be called several times a second.
  void Tick();

  // Whether the daemon must stay a moment longer, to tell the others that a member has left.
  bool IsAnnouncingDeparture() const;
  // Whether a script has lately called a collective, which then shares the link with the weights.
  bool HasRecentCollective() const;
  // The script that trains a local replica. Returns nothing unless exactly one member matches the
  // name.
  std::optional<ScriptState> FindScript(const std::string& replica_name) const;

 private:
  void CarryLocalMessages();

  NodeContext* const context_;
  std::map<AttachId, std::unique_ptr<LocalMember>> members_;
  std::deque<SendMemberMessage> local_;
  absl::Time gathered_at_ = absl::InfinitePast();
};

}  // namespace weightmesh::collective
