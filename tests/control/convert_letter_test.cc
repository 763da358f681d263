// Tests the conversion of the messages of --ddp collectives to and from protobuf (v1::Letter, in
// which a node rank is called a seat). Every field must survive, and impossible values from a peer
// must be refused.
//
// Under --ddp, each machine's daemon sends these messages to the others. One has the sender's
// `status`, in which a *gate* is a step barrier, and a list of `notes`, such as a piece of a
// gathered value.
#include "daemon/control/convert/convert_letter.h"

#include <google/protobuf/text_format.h>
#include <gtest/gtest.h>

namespace weightmesh::collective {
namespace {

// Returns a message in which the fields have distinct values, with the text proto `more` merged in.
v1::Letter SampleMessage(const char* more = "") {
  v1::Letter proto = ToProto(MemberMessage{{{1, 2}, 3, "host:1", "v"}, {4, 5}, 6, {}});
  for (const char* text : {R"pb(
                             status {
                               world: 1
                               id: 2
                               connections: 3
                               machines: 9
                               ranks: 4
                               seat: 5
                               generation: 6
                               tenure: 7
                               first_gate: 8
                               count: 10
                               step: 11
                               reached_gate: 12
                               version: 13
                               name: "a"
                               loop: 2
                               step_us: 14
                               awaited_gate: 15
                               hangs: true
                               has_finished: true
                               has_left: true
                               saved_step: 16
                               machines_min: 2
                               machines_max: 17
                               machines_needed: 3
                               last_generation: 18
                               first_rank: 19
                               stored_step: 20
                               offered_step: 21
                               was_signalled: true
                               keeps_going: true
                               has_succeeded: true
                               lost_seat: 4
                               keeps_size: true
                               is_joinable: true
                               vacancies: 1
                               deals: true
                               dealt_step: 22
                               synced_step: 23
                               dropped: [ 24, 25 ]
                               waits {
                                 key { count: 1 purpose: 2 step: 3 }
                                 passed_gate: 4
                                 arbiter: 5
                                 lacks: [ 6, 7 ]
                               }
                             }
                             notes {
                               key { count: 1 }
                               piece { seat: 2 value_bytes: 8194 index: 1 data: "xy" }
                             }
                             notes {
                               key { count: 2 }
                               skip: true
                             }
                             notes {
                               key { count: 3 }
                               seats: [ 1, 2 ]
                               verdict: true
                             }
                             notes {
                               seats: 3
                               grant { seat: 4 tenure: 5 is_late: true memo: "m" }
                             })pb",
                           more}) {
    EXPECT_TRUE(google::protobuf::TextFormat::MergeFromString(text, &proto));
  }
  return proto;
}

TEST(ConvertMessage, EveryFieldSurvivesAndAnUnknownNoteIsLeftOut) {
  const auto message = MemberMessageFromProto(SampleMessage("notes {}"));
  ASSERT_TRUE(message.ok()) << message.status();
  EXPECT_EQ(ToProto(**message).DebugString(), SampleMessage().DebugString());
}

// `status.seat` is the node rank plus one, so 1 to 9 are valid here. A job has at most 1,024
// machines, and lists of node ranks must ascend. A value travels in pieces of 8,192 bytes, and each
// piece must have the data that its `index` and `value_bytes` imply.
TEST(ConvertMessage, WhatNoDaemonSendsIsRefused) {
  for (const char* fault :
       {"status { id: 0 }", "status { seat: 10 }", "status { seat: 0 }",
        "status { machines: 1025 }", "status { waits { key { purpose: 3 } } }",
        "status { waits { lacks: [2, 2] } }", "notes { seats: 1024 verdict: true }",
        "notes { piece { value_bytes: 1 } }", "notes { piece { value_bytes: 8192 index: 1 } }"}) {
    EXPECT_TRUE(absl::IsInvalidArgument(MemberMessageFromProto(SampleMessage(fault)).status()))
        << fault;
  }
}

}  // namespace
}  // namespace weightmesh::collective
