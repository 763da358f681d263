# Tests of client/examples.
weightmesh_tests(examples QUICK dataset json lars mlp options training weights_file LIBRARIES letter_training)
