# What other users and other machines can do to the configurations that the project ships.
weightmesh_python_tests(CI defaults local_users NEEDS module:numpy module:yaml networks other-users mounts)
weightmesh_python_tests(CI ranks NEEDS module:torch networks other-users mounts)
