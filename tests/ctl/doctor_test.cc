// The exact text of weightmeshctl doctor, and each problem with its cure.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "daemon/ctl/doctor_checks.h"
#include "daemon/ctl/render/render.h"
#include "tests/control/samples.h"

namespace weightmesh::ctl {
namespace {

using ::testing::HasSubstr;

std::vector<v1::Check> ProblemsOf(const v1::Examination& found) {
  std::vector<v1::Check> problems;
  for (const v1::Check& check : ChecksOf(found)) {
    if (!check.ok()) problems.push_back(check);
  }
  return problems;
}

std::string Render(const v1::Examination& found) {
  v1::DoctorReport report;
  for (const v1::Check& check : ChecksOf(found)) *report.add_checks() = check;
  *report.mutable_examination() = found;
  return RenderDoctor(report);
}

TEST(Doctor, AllIsWell) {
  EXPECT_EQ(Render(testing::SampleExamination()),
            R"(weightmeshd 0.1.0 at 10.0.0.1:7473, node a0b1c2d0

    CHECK             FOUND
ok  host memory       1.95 GiB/s from 10.0.0.2:7473 over tcp (eth0)
--  GPU memory        holds no snapshots (gpu_snapshots is off), so not tested
ok  device eth0       tcp, 25000 Mbit/s
ok  other daemons     known: 2; called: 2; silent: 0
ok  packet sizes      none was seen to vanish
ok  NAT               no address is translated
ok  their data ports  can be reached from here, or are not needed
ok  control port      others reach 10.0.0.1:7473
ok  data port         others reach 10.0.0.1:7474
ok  clock             at most 500 µs from the others
ok  locked memory     at most 8.00 MiB; only RDMA needs more
ok  snapshot memory   at most 6.00 GiB (half of /sys/fs/cgroup/memory.max), by memfd: /dev/shm does not matter
ok  open files        42 of at most 1024
ok  process limits    none is in the way
ok  state directory   /var/lib/weightmesh is writable, 20.0 GiB are free
ok  certificate       none: calls are not encrypted
ok  UCX               1.13.1, tcp/eth0
--  CUDA driver       none, so not tested

All is well.
)");
}

TEST(Doctor, AProblemStandsAboveItsCure) {
  v1::Examination found = testing::SampleExamination();
  found.mutable_peers(1)->set_data_back_problem("Connection refused");
  EXPECT_THAT(Render(found), HasSubstr(R"(
PROBLEM  data port         others cannot reach 10.0.0.1:7474: 10.0.0.3:7473 (Connection refused)
                           -> let TCP port 7474 through the firewall here; --data-ports 7474 keeps that number after a restart. Until then segments take the slower stream
ok       clock )"));
  EXPECT_THAT(Render(found), HasSubstr("\nThere is 1 problem.\n"));
}

TEST(Doctor, EachProblemHasItsCure) {
  const struct {
    std::function<void(v1::Examination*)> spoil;
    const char* check;
    const char* found;
    const char* cure;
  } cases[] = {
      {[](auto* all) { all->mutable_host_memory()->set_problem("the link broke"); }, "host memory",
       "from 10.0.0.2:7473: the link broke", "logs of both daemons"},
      {[](auto* all) { all->mutable_gpu_memory()->set_problem("UCX has no CUDA; build it anew"); },
       "GPU memory", "UCX has no CUDA", "build it anew"},
      {[](auto* all) { all->mutable_peers(1)->set_control_problem("Connection refused"); },
       "other daemons", "10.0.0.3:7473 (Connection refused)", "start weightmeshd there"},
      {[](auto* all) {
         all->set_peers_known(0);
         all->mutable_peers(0)->set_control_problem("no answer in time");
       },
       "other daemons", "10.0.0.2:7473 (no answer in time)", "correct the seeds"},
      {[](auto* all) { all->mutable_peers(0)->set_data_problem("10.0.0.2:7474: refused"); },
       "their data ports", "10.0.0.2:7473 (10.0.0.2:7474: refused)", "through the firewall there"},
      {[](auto* all) { all->mutable_peers(0)->set_control_back_problem("no answer in time"); },
       "control port", "others cannot reach 10.0.0.1:7473: 10.0.0.2:7473", "TCP port 7473"},
      {[](auto* all) { all->mutable_peers(0)->set_data_back_problem("no answer within 2s"); },
       "data port", "others cannot reach 10.0.0.1:7474: 10.0.0.2:7473", "TCP port 7474"},
      {[](auto* all) {
         all->mutable_peers(0)->set_control_problem("no answer in time");
         all->mutable_peers(0)->set_port_accepts(true);
       },
       "other daemons", "10.0.0.2:7473 (no answer in time)", "its port is open"},
      {[](auto* all) {
         all->mutable_peers(0)->set_control_problem("Connection refused");
         all->mutable_peers(0)->set_port_refuses(true);
       },
       "other daemons", "10.0.0.2:7473", "nothing listens at that port"},
      {[](auto* all) {
         all->mutable_peers(0)->set_control_back_problem("no answer in time");
         all->mutable_peers(0)->set_sees_this_as("203.0.113.9");
       },
       "control port", "see this machine as 203.0.113.9", "behind address translation"},
      {[](auto* all) {
         all->mutable_peers(0)->set_control_problem("no answer in time");
         all->mutable_peers(1)->set_calls_by_tunnel(true);
       },
       "other daemons", "10.0.0.2:7473", "that relays"},
      {[](auto* all) { all->mutable_peers(1)->set_packet_problem("1500 vanish; lower the MTU"); },
       "packet sizes", "10.0.0.3:7473: 1500 vanish", "lower the MTU"},
      {[](auto* all) { all->mutable_machine()->add_process_limits("LimitCPU=60"); },
       "process limits", "LimitCPU=60", "infinity"},
      {[](auto* all) { all->mutable_peers(1)->set_clock_ahead_ms(-300'000); }, "clock",
       "10.0.0.3:7473 is 5.00 min behind", "NTP"},
      {[](auto* all) { all->mutable_machine()->mutable_devices(0)->set_problem("has no carrier"); },
       "device eth0", "has no carrier", "cable"},
      {[](auto* all) { all->mutable_machine()->mutable_devices(0)->set_megabits_per_second(100); },
       "device eth0", "100 Mbit/s only", "switch"},
      {[](auto* all) {
         all->mutable_machine()->set_locked_bytes_max(64 << 10);
         all->mutable_machine()->mutable_devices(0)->set_transport("rc_mlx5");
       },
       "locked memory", "at most 64.0 KiB, and RDMA locks all snapshots", "LimitMEMLOCK=infinity"},
      {[](auto* all) { all->mutable_machine()->set_files_open_max(256); }, "open files",
       "42 of at most 256", "LimitNOFILE"},
      {[](auto* all) { all->mutable_machine()->set_state_problem("Read-only file system"); },
       "state directory", "/var/lib/weightmesh: Read-only file system", "--state-directory"},
      {[](auto* all) { all->mutable_machine()->set_state_bytes_free(4096); }, "state directory",
       "only 4.00 KiB are free", "free space"},
      {[](auto* all) {
         all->mutable_machine()->mutable_certificate()->set_problem("node.pem has expired");
       },
       "certificate", "node.pem has expired", "certificates new"},
      {[](auto* all) {
         all->mutable_machine()->mutable_certificate()->set_identity("peer node-a");
         all->mutable_machine()->mutable_certificate()->set_valid_for_s(3 * 86400);
         all->mutable_machine()->mutable_certificate()->set_ends_soon(true);
       },
       "certificate", "peer node-a, valid for 72.0 h", "certificates new"},
  };
  for (const auto& c : cases) {
    v1::Examination found = testing::SampleExamination();
    c.spoil(&found);
    const std::vector<v1::Check> problems = ProblemsOf(found);
    ASSERT_EQ(problems.size(), 1u) << c.found;
    EXPECT_EQ(problems[0].name(), c.check);
    EXPECT_THAT(problems[0].found(), HasSubstr(c.found));
    EXPECT_THAT(problems[0].cure(), HasSubstr(c.cure));
  }
}

TEST(Doctor, PortsThatCannotBeDialedAreNoProblemWhereTunnelsWork) {
  v1::Examination found = testing::SampleExamination();
  v1::CalledPeer& peer = *found.mutable_peers(0);
  peer.set_sees_this_as("203.0.113.9");
  peer.set_calls_by_tunnel(true);
  peer.set_control_back_problem("no answer in time");
  peer.set_data_back_problem("no answer within 2s");
  EXPECT_TRUE(ProblemsOf(found).empty());
  EXPECT_THAT(Render(found), HasSubstr("10.0.0.2:7473 (sees this machine as 203.0.113.9)"));
}

TEST(Doctor, ADaemonAloneIsWell) {
  v1::Examination found = testing::SampleExamination();
  found.clear_peers();
  found.set_peers_known(0);
  found.mutable_host_memory()->clear_source();
  EXPECT_EQ(ProblemsOf(found).size(), 0u);
  EXPECT_THAT(Render(found), HasSubstr("inside this daemon"));
}

TEST(Doctor, NamesAFewOfManyDaemons) {
  v1::Examination found = testing::SampleExamination();
  while (found.peers_size() < 64) *found.add_peers() = found.peers(0);
  for (v1::CalledPeer& peer : *found.mutable_peers()) peer.set_data_back_problem("refused");
  EXPECT_THAT(ProblemsOf(found).at(0).found(), HasSubstr("and 61 more"));
}

}  // namespace
}  // namespace weightmesh::ctl
