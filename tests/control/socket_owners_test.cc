// The kernel names the owner of a socket that is open, and of no other.
#include "daemon/control/base/socket_owners.h"

#include <gtest/gtest.h>
#include <sys/socket.h>
#include <unistd.h>

#include <string>

#include "daemon/mem/file_descriptor.h"

namespace weightmesh {
namespace {

// `use` is bind or connect.
FileDescriptor SocketAt(const HostPort& address, int (*use)(int, const sockaddr*, socklen_t)) {
  const AddressList list = *ResolveAddress(address, AI_NUMERICHOST);
  FileDescriptor opened(socket(list->ai_family, SOCK_STREAM, 0));
  EXPECT_EQ(use(opened.get(), list->ai_addr, list->ai_addrlen), 0);
  return opened;
}

TEST(SocketOwners, ACallerThatHasClosedItsSocketDoesNotPassForRoot) {
  const SocketOwners owners;
  const FileDescriptor listener = SocketAt({"127.0.0.1", 0}, bind);
  const HostPort port = OwnEndOf(listener.get());
  EXPECT_TRUE(absl::IsNotFound(owners.OfListener(port).status()));
  ASSERT_EQ(listen(listener.get(), 1), 0);
  EXPECT_EQ(owners.OfListener(port), absl::StatusOr<uid_t>(geteuid()));

  FileDescriptor caller = SocketAt(port, connect);
  const FileDescriptor accepted(accept(listener.get(), nullptr, nullptr));
  const HostPort source = OtherEndOf(accepted.get());
  EXPECT_EQ(owners.OfCaller(source, port), absl::StatusOr<uid_t>(geteuid()));
  caller = FileDescriptor();
  EXPECT_TRUE(absl::IsNotFound(owners.OfCaller(source, port).status()));
}

}  // namespace
}  // namespace weightmesh
