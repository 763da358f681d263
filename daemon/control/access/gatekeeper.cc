// Checks certificates, roles and the names of nodes.
#include "daemon/control/access/gatekeeper.h"

#include <algorithm>
#include <iterator>
#include <utility>

#include "absl/status/status.h"
#include "absl/strings/str_cat.h"
#include "daemon/control/access/access.h"
#include "daemon/control/tls/certificate.h"

namespace weightmesh {
namespace {

// More than the daemons and operators of a mesh. Beyond it the memory of old ones is dropped.
constexpr size_t kCertificatesMax = 8192;
constexpr size_t kNodeNamesMax = 8192;
constexpr absl::Duration kNameHeld = absl::Minutes(10);  // of a silent node, beyond that number

struct Checked {
  absl::StatusOr<Identity> identity;
  absl::Time valid_until;
};

absl::StatusOr<Identity> CheckIdentity(const CertificateList& chain, const TlsMaterial& own,
                                       absl::Time now) {
  const absl::StatusOr<CertificateList> authorities = ParseCertificates(own.authority);
  if (!authorities.ok()) return authorities.status();
  const absl::Status good = CheckChain(chain, *authorities, Use::kOpenConnections, now);
  if (!good.ok()) return good;
  absl::StatusOr<Identity> identity = IdentityOf(*chain.front());
  if (!identity.ok()) return absl::UnauthenticatedError(identity.status().message());
  if (identity->domain == own.identity.domain) return identity;
  const auto domain = [](const Identity& one) {
    return one.domain.empty() ? "no trust domain" : absl::StrCat("trust domain ", one.domain);
  };
  return absl::UnauthenticatedError(
      absl::StrCat("the certificate of ", Describe(*identity), " has ", domain(*identity),
                   ", and this daemon has ", domain(own.identity), "; all need the same one"));
}

Checked CheckCertificate(const ShownCertificate& shown, const TlsMaterial& own, absl::Time now) {
  absl::StatusOr<CertificateList> chain = ParseCertificates(shown.certificate);
  if (!chain.ok()) {
    return {absl::UnauthenticatedError("the other side shows no certificate"),
            absl::InfinitePast()};
  }
  if (absl::StatusOr<CertificateList> others = ParseCertificates(shown.others); others.ok()) {
    std::move(others->begin(), others->end(), std::back_inserter(*chain));
  }
  absl::Time valid_until = absl::InfiniteFuture();
  for (const CertificatePtr& one : *chain) valid_until = std::min(valid_until, ValidUntil(*one));
  return {CheckIdentity(*chain, own, now), valid_until};
}

absl::string_view WhoMay(Access access) {
  switch (access) {
    case Access::kView:
      return "anybody with a certificate of this mesh";
    case Access::kOperate:
      return "an operator";
    case Access::kMesh:
      return "a peer, which is another daemon,";
  }
  return "";
}

}  // namespace

absl::StatusOr<Identity> Gatekeeper::Identify(const ShownCertificate& shown, absl::Time now) {
  const std::shared_ptr<const TlsMaterial> own = own_->Get();
  {
    MutexLock lock(&mutex_);
    if (checked_by_ != own || known_.size() >= kCertificatesMax) known_.clear();
    checked_by_ = own;
    const auto found = known_.find(shown.certificate);
    if (found != known_.end() && now < found->second.valid_until) {
      return found->second.identity;
    }
  }
  Checked checked = CheckCertificate(shown, *own, now);
  if (!checked.identity.ok()) return checked.identity;
  MutexLock lock(&mutex_);
  if (checked_by_ == own) {
    known_.insert_or_assign(shown.certificate, Known{*checked.identity, checked.valid_until});
  }
  return checked.identity;
}

absl::Status Gatekeeper::CheckCall(const ShownCertificate& caller, absl::string_view path,
                                   absl::Time now) {
  const absl::StatusOr<Identity> identity = Identify(caller, now);
  if (!identity.ok()) return identity.status();
  const auto method = AccessByMethod().find(path);
  if (method == AccessByMethod().end()) {
    return absl::UnimplementedError("this daemon has no such method");
  }
  if (Allows(identity->role, method->second)) return absl::OkStatus();
  return absl::PermissionDeniedError(absl::StrCat(
      Describe(*identity), " may not call ", path, ": only ", WhoMay(method->second),
      " may; use another certificate, or make one with `weightmeshctl certificates new`"));
}

absl::Status Gatekeeper::CheckNode(const ShownCertificate& sender, NodeId node, absl::Time now) {
  const absl::StatusOr<Identity> identity = Identify(sender, now);
  if (!identity.ok()) return identity.status();
  if (identity->role != Role::kPeer) {
    return absl::PermissionDeniedError(
        absl::StrCat(Describe(*identity), " speaks for a daemon, which only a peer may"));
  }
  MutexLock lock(&mutex_);
  if (nodes_.size() >= kNodeNamesMax) {
    absl::erase_if(nodes_,
                   [&](const auto& entry) { return now - entry.second.heard_at >= kNameHeld; });
  }
  NodeName& name = nodes_.try_emplace(node, NodeName{*identity, now}).first->second;
  if (name.identity != *identity) {
    return absl::PermissionDeniedError(absl::StrCat(
        "node ", node.ToString(), " is ", Describe(name.identity), ", and this certificate is of ",
        Describe(*identity), "; each daemon needs a certificate and a state directory of its own"));
  }
  name.heard_at = now;
  return absl::OkStatus();
}

void Gatekeeper::ReleaseName(NodeId node) {
  MutexLock lock(&mutex_);
  nodes_.erase(node);
}

}  // namespace weightmesh
