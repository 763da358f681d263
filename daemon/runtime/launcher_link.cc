// The daemon's connection to `weightmesh run`, the launcher that has started it. The launcher
// reports the state of its machine's trainers (Launch), and the daemon reports that of the whole
// job (JobState).
//
// The daemon's standard input is a packet socket, which is used in both directions. Each packet is
// one protobuf message as JSON. When the socket closes, the launcher has ended and the daemon
// leaves.
#include "daemon/runtime/launcher_link.h"

#include <google/protobuf/util/json_util.h>
#include <spdlog/spdlog.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cerrno>
#include <string>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/control/base/json.h"
#include "daemon/control/convert/convert_peer.h"

namespace weightmesh {
namespace {

// The receive buffer for one packet, which must hold the largest job record.
constexpr size_t kLaunchBytesMax = size_t{256} << 10;

// Blocks until the next message. Fails if the socket has closed, or the message is invalid.
absl::StatusOr<v1::Launch> ReadLaunch() {
  std::string packet(kLaunchBytesMax, '\0');
  ssize_t size = 0;
  do {
    size = recv(STDIN_FILENO, packet.data(), packet.size(), 0);
  } while (size < 0 && errno == EINTR);
  if (size <= 0) {
    return absl::FailedPreconditionError(
        "standard input is no socket of a launcher: --launched is for `weightmesh run` alone");
  }
  packet.resize(static_cast<size_t>(size));
  v1::Launch launch;
  google::protobuf::util::JsonParseOptions options;
  options.ignore_unknown_fields = true;
  const auto parsed = google::protobuf::util::JsonStringToMessage(packet, &launch, options);
  if (parsed.ok() && launch.machine() != 0) return launch;
  return absl::FailedPreconditionError(
      absl::StrCat("the launcher's message cannot be read (", parsed.ToString(),
                   "): install the same release of the daemon and the package"));
}

}  // namespace

absl::StatusOr<Launch> LauncherLink::ReadFirst() {
  const absl::StatusOr<v1::Launch> first = ReadLaunch();
  if (!first.ok()) return first.status();
  return FromProto(*first);
}

// Never blocks, because the daemon's event loop calls it. If the socket is full, the state is lost.
void LauncherLink::Send(const JobState& state) {
  const std::string packet = ToJson(ToProto(state), /*one_line=*/true).value_or("");
  if (send(STDIN_FILENO, packet.data(), packet.size(), MSG_DONTWAIT | MSG_NOSIGNAL) >= 0) return;
  if (errno == EAGAIN) spdlog::warn("the launcher does not read the news of its job");
}

LauncherLink::LauncherLink(std::function<void(Launch)> on_change, std::function<void()> on_leave)
    : reader_([on_change = std::move(on_change), on_leave = std::move(on_leave)] {
        for (auto message = ReadLaunch(); message.ok(); message = ReadLaunch()) {
          on_change(FromProto(*message));
          if (message->leaves()) break;
        }
        on_leave();
      }) {}

LauncherLink::~LauncherLink() {
  shutdown(STDIN_FILENO, SHUT_RD);  // ends the reader's recv
  reader_.join();
}

}  // namespace weightmesh
