# Tests of the Python package, most with a real daemon.
weightmesh_python_tests(QUICK audit curves ddp_exchange ddp_rules folder launched_example library pages rendezvous)
weightmesh_python_tests(
  QUICK checkpoint_file counting course epochs exact_mean global_model saver local_steps mesh own_checkpoint
        privacy progress recorded reports restart steering streaming transfer trees writes
  CI daemon_name global_daemons job launched_slow_link launcher launcher_checkpoint launcher_networks launcher_output
     launcher_command_line launcher_exit launcher_markers launcher_ports launcher_token
     machines consensus_calls outer_step phases same_data signals slow_link whose_model
  LONG join_faults launcher_bottleneck launcher_job launcher_steering launcher_supervisor sites
  ALL grpc_clients huge_state shares sites_timing
  NEEDS module:numpy)
weightmesh_python_tests(
  CI checkpoint_module ddp_edits ddp_scripts edits encoding global_step global_torch group saver_torch
     loops many_tensors master_weights module moments order outer_step_torch output_moments outside overwriting pitfalls readme regime replaced_weights resume_model resume_state
     several_models shadows sickness slowness streaming_torch training updates whole_state
  LONG chaos ddp_faults examples getting_started launcher_findings launcher_torchrun tutorial undoing
  ALL chaos_accuracy libtorch
  NEEDS module:numpy module:torch)
weightmesh_python_tests(
  CI check:a_healthy_machine ddp_commands:Flags:Differences ddp_lost_machine ddp_master_copies
     ddp_privacy:only_on_loopback:modes_with_its_copy
     ddp_reads:exports_masks:has_been_evaluated:edited_backup:after_a_reset:for_a_swap
     ddp_undone_syncs ddp_unusual:has_been_repeated
  LONG check ddp_commands ddp_differential ddp_privacy ddp_reads ddp_unusual
  ALL ddp_differential_sweep
  NEEDS module:numpy module:torch)
weightmesh_python_tests(LONG notebook NEEDS module:numpy module:ipykernel)
weightmesh_python_tests(CI bucket NEEDS module:numpy module:s3fs module:moto)
# FSDP2
weightmesh_python_tests(CI brief checkpoint_shards shards:like_whole_models
  LONG ddp_sharded ddp_sharded_faults global_ranks shards
  NEEDS module:torch module:torch.distributed.fsdp._fully_shard)
weightmesh_python_tests(LONG integrations_lightning NEEDS module:lightning)
weightmesh_python_tests(CI ddp_fleet:outlives_the_disk LONG ddp_dealing ddp_fleet ALL ddp_dealing_sweep
  NEEDS module:lightning module:transformers module:accelerate)
weightmesh_python_tests(LONG ddp_dealing_trl ddp_trl NEEDS module:trl module:datasets)
weightmesh_python_tests(
  CI ddp_transformers:each_token integrations_transformers:a_join_and_a_resume mapped_weights
  LONG ddp_transformers integrations_transformers
  NEEDS module:torch module:transformers module:accelerate)
weightmesh_python_tests(ALL regime_models NEEDS module:torch module:transformers)
weightmesh_python_tests(ALL ddp_frameworks NEEDS module:lightning module:transformers module:accelerate)
weightmesh_python_tests(CI endings NEEDS module:torch module:s3fs module:moto)
weightmesh_python_tests(LONG ddp_regime ddp_restart NEEDS module:numpy module:torch)
weightmesh_python_tests(ALL ending_table
  NEEDS module:lightning module:transformers module:accelerate module:s3fs module:moto)
# CUDA tensors
if(WEIGHTMESH_TEST_ON_GPU OR has_cuda_13)
  set(needs module:torch)
  set(devices_ranks_needs module:lightning module:transformers module:accelerate)
  set(python ${test_python})
  set(nccl_python ${test_python})
  set(labels ${gpu_label} builds:weightmeshd builds:weightmeshctl builds:weightmesh)
  if(NOT WEIGHTMESH_TEST_ON_GPU)
    list(APPEND needs module:nvidia.cu13)
    list(PREPEND python ${CMAKE_SOURCE_DIR}/tests/gpu_double/with_pytorch.sh ${CMAKE_BINARY_DIR})
    list(PREPEND nccl_python ${CMAKE_SOURCE_DIR}/tests/gpu_double/with_pytorch.sh ${CMAKE_BINARY_DIR} --nccl)
    list(APPEND labels builds:gpu_double_runtime builds:gpu_double_nccl)
  endif()
  set(options NEEDS ${needs} LABELS ${labels} ENVIRONMENT WEIGHTMESH_BUILD=${CMAKE_BINARY_DIR} PYTHON=${test_python}
      PYTHONPATH=${CMAKE_CURRENT_SOURCE_DIR})
  set(common ${options} COMMAND ${python} -B)
  foreach(stem devices devices_ranks)
    weightmesh_find_test(file ${stem}_test.py)
    weightmesh_script_test(NAME python_${stem}_test TIER LONG NEEDS ${${stem}_needs} ${common} ${file} --verbose)
  endforeach()
  weightmesh_script_test(NAME python_devices_sample_test TIER CI ${common} model/devices_test.py --verbose Costs Kernels)
  set(stem ddp_nccl)
  set(nccl ${options} COMMAND ${nccl_python} -B ddp/${stem}_test.py --verbose)
  weightmesh_script_test(NAME python_${stem}_test TIER CI ${nccl} TwoRanks)
  weightmesh_script_test(NAME python_${stem}_long_test TIER LONG ${nccl} FourRanks EightRanks Torchrun Generated)
  set(stem ddp_dealing_fsdp)
  weightmesh_script_test(NAME python_${stem}_test TIER LONG NEEDS module:transformers module:accelerate ${options}
    COMMAND ${nccl_python} -B dealing/${stem}_test.py --verbose)
  set(stem examples_gpu)
  weightmesh_script_test(NAME python_${stem}_test TIER LONG ${options} COMMAND ${nccl_python} -B examples/${stem}_test.py --verbose)
  if(ucx_with_cuda AND NOT WEIGHTMESH_TEST_ON_GPU)
    set(stem check_gpu)
    weightmesh_script_test(NAME python_${stem}_test TIER LONG ${options}
      COMMAND env LD_LIBRARY_PATH=${ucx_with_cuda} ${nccl_python} -B check/${stem}_test.py --verbose)
  endif()
  weightmesh_script_test(NAME bench_host_copies_smoke TIER ALL ${common}
    ${CMAKE_SOURCE_DIR}/tests/bench/pytorch/host_copies.py --smoke)
  if(NOT WEIGHTMESH_TEST_ON_GPU)
    weightmesh_script_test(NAME bench_gpu_counts TIER LONG ${common}
      ${CMAKE_SOURCE_DIR}/tests/bench/pytorch/gpu_counts.py --width 64 --check)
  endif()
elseif(WEIGHTMESH_GPU_DOUBLE)
  weightmesh_left_out(python_devices_test CI "needs the headers of CUDA 13")
endif()
