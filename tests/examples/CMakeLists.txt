# Tests of client/examples.
weightmesh_tests(examples QUICK adamw checkpoint dataset json lars mlp options training weights_file
  LIBRARIES letter_training)
