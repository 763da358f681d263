// Tests the conversion of the messages of --ddp collectives to and from protobuf
// (v1::MemberMessage, in which a node rank is called a seat). Every field must survive, and
// impossible values from a peer must be refused.
//
// Under --ddp, each machine's daemon sends these messages to the others. One has the sender's
// `status`, in which a *gate* is a step barrier, and a list of `notes`, such as a piece of a
// gathered value.
#include <google/protobuf/text_format.h>
#include <gtest/gtest.h>

#include "daemon/control/convert/convert_peer.h"

namespace weightmesh::collective {
namespace {

// Returns a message in which the fields have distinct values, with the text proto `more` merged in.
v1::MemberMessage SampleMessage(const char* more = "") {
  v1::MemberMessage proto = ToProto(MemberMessage{{{1, 2}, 3, "host:1", "v"}, {4, 5}, 6, {}});
  for (const char* text :
       {R"pb(
          status {
            position {
              world: 1
              id: 2
              connections: 3
              machines: 9
              node_rank: 5
              generation: 6
              tenure: 7
              first_barrier: 8
              count: 10
              step: 11
              reached_barrier: 12
              machines_min: 2
              machines_max: 17
              machines_needed: 3
              last_generation: 18
              keeps_size: true
              is_joinable: true
              vacancies: 1
            }
            ranks: 4
            version: 13
            name: "a"
            loop: 2
            step_us: 14
            awaited_barrier: 15
            hangs: true
            has_finished: true
            has_left: true
            saved_step: 16
            first_rank: 19
            stored_step: 20
            offered_step: 21
            was_signalled: true
            keeps_going: true
            has_succeeded: true
            lost_rank: 4
            deals: true
            dealt_step: 22
            synced_step: 23
            dropped: [ 24, 25 ]
            waits {
              key { count: 1 purpose: 2 step: 3 }
              passed_barrier: 4
              arbiter: 5
              lacks: [ 6, 7 ]
            }
          }
          notes {
            piece {
              key { count: 1 }
              node_rank: 2
              value_bytes: 8194
              index: 1
              data: "xy"
            }
          }
          notes { skip { count: 2 } }
          notes {
            decision {
              key { count: 3 }
              node_ranks: [ 1, 2 ]
            }
          }
          notes { grant { node_rank: 4 tenure: 5 is_late: true present: 3 join_info: "m" } })pb",
        more}) {
    EXPECT_TRUE(google::protobuf::TextFormat::MergeFromString(text, &proto));
  }
  return proto;
}

TEST(ConvertMessage, EveryFieldSurvives) {
  const auto message = MemberMessageFromProto(SampleMessage());
  ASSERT_TRUE(message.ok()) << message.status();
  EXPECT_EQ(ToProto(**message).DebugString(), SampleMessage().DebugString());
}

// `status.seat` is the node rank plus one, so 1 to 9 are valid here. A job has at most 1,024
// machines, and lists of node ranks must ascend. A value travels in pieces of 8,192 bytes, and each
// piece must have the data that its `index` and `value_bytes` imply.
TEST(ConvertMessage, WhatNoDaemonSendsIsRefused) {
  for (const char* fault :
       {"notes {}", "status { position { id: 0 } }", "status { position { node_rank: 9 } }",
        "status { position { node_rank: 0xffffffffffffffff } }",
        "status { position { machines: 1025 } }", "status { waits { key { purpose: 3 } } }",
        "status { waits { lacks: [2, 2] } }", "notes { decision { node_ranks: 1024 } }",
        "notes { piece { value_bytes: 1 } }", "notes { piece { value_bytes: 8192 index: 1 } }"}) {
    EXPECT_TRUE(absl::IsInvalidArgument(MemberMessageFromProto(SampleMessage(fault)).status()))
        << fault;
  }
}

}  // namespace
}  // namespace weightmesh::collective
