# Programs that follow the manual of the last release keep working.
weightmesh_python_tests(CI surface NEEDS module:torch module:transformers module:lightning)
