// OtherUser: makes this thread act as another user as long as the object lives. Needs root.
//
// It uses system calls, because the functions of the C library would change all threads of the
// process. The daemon under test runs in this process, and would then accept the other user.
#pragma once

#include <gtest/gtest.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <vector>

namespace weightmesh {

class OtherUser {
 public:
  OtherUser(uid_t user, gid_t group, const std::vector<gid_t>& groups) {
    const int count = ::getgroups(0, nullptr);
    former_groups_.resize(static_cast<size_t>(count));
    EXPECT_EQ(::getgroups(count, former_groups_.data()), count);
    Become(user, group, groups);
  }
  ~OtherUser() {
    EXPECT_EQ(::syscall(SYS_setresuid, -1, 0, -1), 0);
    Become(0, 0, former_groups_);
  }
  OtherUser(const OtherUser&) = delete;
  OtherUser& operator=(const OtherUser&) = delete;

 private:
  // REQUIRES: acts as root.
  static void Become(uid_t user, gid_t group, const std::vector<gid_t>& groups) {
    EXPECT_EQ(::syscall(SYS_setgroups, groups.size(), groups.data()), 0);
    EXPECT_EQ(::syscall(SYS_setresgid, -1, group, -1), 0);
    EXPECT_EQ(::syscall(SYS_setresuid, -1, user, -1), 0);
  }

  std::vector<gid_t> former_groups_;
};

}  // namespace weightmesh
