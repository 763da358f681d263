# Data that earlier releases have stored opens with today's code. README.md describes the samples.
weightmesh_tests(stored QUICK record state_directory LIBRARIES letter_training weightmesh_runtime)
weightmesh_python_tests(QUICK arrays secrets NEEDS module:numpy)
weightmesh_python_tests(CI ddp modules NEEDS module:numpy module:torch)
weightmesh_python_tests(CI bucket NEEDS module:torch module:s3fs module:moto)
weightmesh_python_tests(CI frameworks NEEDS module:lightning module:transformers module:accelerate)
