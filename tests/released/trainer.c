/* A trainer in C for the compatibility test (released_test.py), which runs programs built for
 * earlier releases with today's library and daemon. It must use only the API of release 0.1.
 *
 * As one of two replicas, it adds VALUE to all weights and syncs, four times: three exchanges with
 * the peer, and then an exact average (a consensus). It prints the weights after each sync.
 *
 * Usage: c_trainer SOCKET RUN NAME VALUE */
#include <stdio.h>
#include <stdlib.h>

#include "weightmesh/weightmesh.h"

enum { kWeights = 1000, kSteps = 3 };

static void Require(weightmesh_status status, weightmesh_handle* const* handle) {
  if (status != WEIGHTMESH_OK) {
    fprintf(stderr, "%s: %s\n", weightmesh_status_name(status), weightmesh_message(*handle));
    exit(1);
  }
}

static void Add(float* weights, float value) {
  for (int i = 0; i < kWeights; ++i) weights[i] += value;
}

static void Print(const float* weights) {
  for (int i = 0; i < kWeights; ++i) printf("%g ", weights[i]);
  printf("\n");
}

int main(int argc, char** argv) {
  if (argc != 5) return 2;
  const float value = strtof(argv[4], NULL);
  float weights[kWeights];
  for (int i = 0; i < kWeights; ++i) weights[i] = (float)i;

  void* data[1] = {weights};
  const uint64_t shape[1] = {kWeights};
  const weightmesh_tensor tensor = {.name = "weights", .shape = shape, .rank = 1};
  weightmesh_weights model = WEIGHTMESH_INIT(weightmesh_weights);
  model.data = data;
  model.count = 1;
  weightmesh_options options = WEIGHTMESH_INIT(weightmesh_options);
  options.socket_path = argv[1];
  options.run_id = argv[2];
  options.replica_name = argv[3];
  options.replicas_min = 2;
  options.round_deadline_ms = 30000;

  weightmesh_handle* handle = NULL;
  Require(weightmesh_attach(&options, &tensor, &model, &handle), &handle);
  for (int step = 0; step < kSteps; ++step) {
    weightmesh_round round = WEIGHTMESH_INIT(weightmesh_round);
    Add(weights, value);
    Require(weightmesh_exchange(handle, &model, &round), &handle);
    Print(weights);
  }
  weightmesh_agreement agreement = WEIGHTMESH_INIT(weightmesh_agreement);
  Add(weights, value);
  Require(weightmesh_consensus(handle, &model, 1e-6, 60000, &agreement), &handle);
  Print(weights);
  Require(weightmesh_leave(handle), &handle);
  weightmesh_detach(handle);
  return 0;
}
