# Tests of the Python package, most with a real daemon.
weightmesh_python_tests(QUICK curves folder launched_example library)
weightmesh_python_tests(
  QUICK checkpoint_file counting course exact_mean launcher launcher_words local_steps mesh outer_step own_checkpoint progress recorded restart
        same_data streaming transfer trees whose_model
  CI launched_slow_link launcher_job launcher_supervisor sites slow_link
  ALL huge_state sites_timing
  NEEDS module:numpy)
weightmesh_python_tests(
  CI chaos checkpoint_module encoding examples group launcher_torchrun master_weights module order outer_step_torch outside pitfalls
     readme replaced_weights resume_model resume_state several_models sickness streaming_torch training undoing whole_state
  ALL chaos_accuracy
  NEEDS module:numpy module:torch)
# FSDP2
weightmesh_python_tests(CI checkpoint_shards shards NEEDS module:torch module:torch.distributed.fsdp._fully_shard)
weightmesh_python_tests(CI integrations_lightning NEEDS module:lightning)
weightmesh_python_tests(CI integrations_transformers mapped_weights NEEDS module:torch module:transformers module:accelerate)
# CUDA tensors. PyTorch's caches never free their memory, so the double's report of leaks is dropped.
if(has_cuda_13)
  weightmesh_python_tests(CI devices NEEDS module:torch module:nvidia.cu13)
  set_property(TEST python_devices_test APPEND PROPERTY LABELS builds:gpu_double_runtime)
  set_property(TEST python_devices_test APPEND PROPERTY ENVIRONMENT
    LD_LIBRARY_PATH=${WEIGHTMESH_GPU_DOUBLE} LD_PRELOAD=${WEIGHTMESH_GPU_DOUBLE}/libgpu_double_runtime.so
    WEIGHTMESH_GPU_DOUBLE_DEVICES=2 WEIGHTMESH_GPU_DOUBLE_REPORT=/dev/null)
elseif(WEIGHTMESH_GPU_DOUBLE)
  weightmesh_left_out(python_devices_test CI "needs the headers of CUDA 13")
endif()
