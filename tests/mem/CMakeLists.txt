# Tests of arenas, slot words and schemas, on real memfds.
weightmesh_tests(mem
  QUICK arena arena_budget attach_fields command_reader founding host_device page_writer schema slot_words
  LIBRARIES weightmesh_mem LABELS core)

weightmesh_tests(mem_gpu CI cuda_device remote_writes
  LIBRARIES weightmesh_device weightmesh_cuda_driver GPU_DOUBLE ENVIRONMENT WEIGHTMESH_GPU_DOUBLE_DEVICES=2)
