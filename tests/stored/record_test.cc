// Tests that C++ trainers resume from what they have stored with earlier releases: a bare
// weightmesh_record, which is the state of the sync schedule, and the checkpoints of
// letter_trainer. All samples are from step 300.
#include <gtest/gtest.h>

#include <cstddef>
#include <cstdint>
#include <string>
#include <vector>

#include "client/examples/checkpoint.h"
#include "tests/testing/paths.h"
#include "tests/testing/temporary_folder.h"
#include "weightmesh/weightmesh.hpp"

namespace weightmesh {
namespace {

constexpr size_t kWeights = 200;
constexpr uint64_t kStep = 300;
constexpr size_t kIntervalMark = 1;  // the mark that holds the present sync interval

std::string SamplePath(const std::string& name) {
  return SourcePath("tests/stored/samples/" + name);
}

// Reads a checkpoint of letter_trainer, and checks its step and its weights.
letter::CheckpointHead ReadLetters(const std::string& name) {
  letter::CheckpointHead head = {.seed = 7, .rounds = 1000};
  std::vector<float> weights(kWeights);
  EXPECT_TRUE(letter::ReadCheckpoint(SamplePath(name), &head, weights));
  EXPECT_EQ(head.step, kStep);
  for (size_t i = 0; i < kWeights; ++i) EXPECT_EQ(weights[i], 0.25F * static_cast<float>(i)) << i;
  return head;
}

// Resumes from `record` without a daemon, and returns the library's record before the first step.
weightmesh_record ResumeFrom(const weightmesh_record& record, uint32_t fragments) {
  const TemporaryFolder folder;
  Options options;
  options.socket_path = folder / "no-daemon.sock";
  options.run_id = "stored";
  options.start_step = record.step;
  options.fragments = fragments;
  CourseOptions course;
  course.local_steps = record.local_steps;
  course.record = record;
  std::vector<float> weights(kWeights);
  const std::vector<Tensor> tensors = {{"w", {kWeights}, weights.data()}};
  Replica replica = Replica::Enter(options, course, tensors);
  const weightmesh_record resumed = replica.Record();
  replica.Advance(tensors, /*stop=*/1000);
  EXPECT_EQ(replica.Plan().step, kStep + 1);
  return resumed;
}

TEST(StoredRecord, RestoresTheSyncInterval) {
  const std::string bytes = ReadFile(SamplePath("6522e8a5/record.bin"));
  weightmesh_record record = {};
  ASSERT_LE(bytes.size(), sizeof record);
  bytes.copy(reinterpret_cast<char*>(&record), bytes.size());
  EXPECT_EQ(record.struct_size, bytes.size());
  EXPECT_EQ(record.step, kStep);
  EXPECT_EQ(record.local_steps, 30U);
  EXPECT_EQ(record.fragments, 10U);
  EXPECT_EQ(ResumeFrom(record, /*fragments=*/10).marks[kIntervalMark], 4026556967U);
}

TEST(StoredLetterCheckpoint, OpensWithARecord) {
  const weightmesh_record record = ReadLetters("719d23ef/letters_auto.bin").record;
  EXPECT_EQ(record.local_steps, WEIGHTMESH_LOCAL_STEPS_AUTO);
  EXPECT_EQ(record.fragments, 10U);
  EXPECT_EQ(ResumeFrom(record, /*fragments=*/0).step, kStep);
}

TEST(StoredLetterCheckpoint, OpensWithoutARecord) {
  EXPECT_EQ(ReadLetters("719d23ef/letters_no_record.bin").record.struct_size, 0U);
}

}  // namespace
}  // namespace weightmesh
