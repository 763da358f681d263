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
