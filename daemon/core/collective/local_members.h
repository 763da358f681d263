// LocalMembers: those of this daemon's agents. Passes each event to its member, and carries the
// messages between them; core thread.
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
  // False: that attachment is no member.
  bool On(const TrainerGone& event);
  // To be called several times a second.
  void Tick();

  // Whether the daemon must stay a moment, to tell others that a member is left.
  bool IsAnnouncingDeparture() const;
  bool HasRecentCollective() const;
  // The script that trains a local replica. Empty unless exactly one member matches the name.
  std::optional<ScriptState> FindScript(const std::string& replica_name) const;

 private:
  void CarryLocalMessages();

  NodeContext* const context_;
  std::map<AttachId, std::unique_ptr<LocalMember>> members_;
  std::deque<SendMemberMessage> local_;
  absl::Time gathered_at_ = absl::InfinitePast();
};

}  // namespace weightmesh::collective
