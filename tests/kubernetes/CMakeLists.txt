# The example Jobs' commands, beside real daemons. tests/run.sh has the steps manifests and kubelet for the other tests.
weightmesh_python_tests(CI ddp_commands NEEDS module:yaml)
weightmesh_python_tests(LONG ddp_training NEEDS module:torch module:yaml)
