"""The reference of Mesh's arguments and attributes, which is appended to its docstring.

An installed wheel has no manual, so `help(weightmesh.Mesh)` must be complete. A Mesh makes a model
one *replica*, or copy, in a training *run* on several machines. The replicas sync in *rounds*, in
which each averages its weights with those of a few peers (*gossip*). A *consensus* is an exact
average of all. A *job* is the whole training, across restarts.
"""

ARGUMENTS_AND_ATTRIBUTES = """
    Args:
      model: a torch.nn.Module; a list or a dict of modules and of tensors that are trained; or
        nested dicts, lists and tuples of float32 NumPy arrays. The mesh changes it in place. If it
        is sharded by FSDP2, all of its ranks make the Mesh, and are one replica. Arrays with paths
        such as "bn.running_var", "moving_mean" or "batch_stats/bn/mean" are statistics.
      run_id: names the training job; no other job may use it. Default: WEIGHTMESH_RUN_ID, or the
        job's name from Slurm or torchrun.
      replica_name: unique in the run. Default: from the launcher, or the host's name and
        LOCAL_RANK.
      replicas_min: training starts when so many replicas are there. Default:
        WEIGHTMESH_REPLICAS_MIN, or 1. Whenever replicas meet, the most trained weights win: one
        that comes later usually takes over those of the others.
      init: whose initial weights the replicas begin with. "first": those of the replica with the
        lowest name are copied to the others when the run starts, unless they are equal already.
        "equal": they are, from one seed or file, which is checked. "own": each replica keeps its
        own. In each case the weights of a higher step replace those of a lower one.
      state: a mapping from names to objects with `state_dict` and `load_state_dict`, such as the
        optimizer and its scheduler. A replica that takes over weights gets their state, too. A data
        loader whose state holds its seed stays each replica's own.
      checkpoint: a URL such as s3://bucket/run.pt, or a path in a folder that exists. The mesh
        resumes from it, writes it periodically, and writes the common model at the end of a loop
        over `until` or `epochs`. After SIGTERM or SIGUSR1 it writes at the next step, runs the
        script's own handler, and raises SystemExit with 128 plus the signal's number. Replicas may
        share the file. An edited learning rate or schedule takes effect. A file of another job
        is never overwritten, but moved aside.
      start_over: a name, such as "second-try". All replicas then begin a new job, and move their
        files of `checkpoint` aside. That happens once for each name, so a restart resumes. It is
        enough that one replica gives it. WEIGHTMESH_START_OVER overrides it.
      checkpoint_every: the seconds between two periodic writes. Default: 600, or five times
        the length of a write if that is more.
      checkpoint_frozen: as `frozen` of `save`. False leaves the base of LoRA out of that file.
      resume: the path of a checkpoint from `save`. It gives the model, `state` and the step, unless
        the file of `checkpoint` exists. The file's learning rate replaces the script's. A missing
        file means a first start, and a damaged one raises ValueError. Resume only from files that
        you trust: before PyTorch 2.10 a crafted one can corrupt memory.
      start_step: if the script loads its own checkpoint: its step, and 0 for a new model. Load the
        model and `state` first. Without it the run begins at step 0, with the weights whose
        optimizer has counted the most steps.
      master_weights: for an optimizer that keeps float32 copies of half-precision parameters: a
        function that returns the copy of a parameter, or None while it has none.
      group: a torch.distributed.ProcessGroup whose ranks are one replica, such as the processes of
        DistributedDataParallel inside a node. Rank 0 exchanges, and all ranks get its weights,
        equal bit for bit. All of them make the Mesh, and call `step`, `consensus`, `save` and
        `take_best`.
      frozen: also mix parameters that do not require gradients. By default they are only made
        equal, like buffers: at the start, at a join and in a consensus.
      local: names of parameters, buffers or submodules that each replica keeps for itself. `*`
        matches any text.
      local_steps: exchange each weight only after so many steps, for slow networks. An outer
        optimizer makes up for that. "auto" takes the fewest that cost little time, and follows the
        link; it keeps one global model in place of gossip. See `until` for slower machines.
      fragments: with local_steps: one of so many parts of the model is always on its way while the
        trainer computes. Without it the trainer waits for each exchange of the whole model.
      local_steps_from: the step at which the warm-up phase ends. Give 0 for a trained model on a
        slow link. By default the mesh chooses it.
      outer_momentum, outer_rate: of the outer optimizer. By default the mesh chooses them. Given
        values are kept, with a warning if they overshoot.
      mode: "lockstep" (default) waits for each round. "overlap" mixes a round one step later, so
        the link works while the trainer computes. "async" also takes weights of older rounds.
      staleness_rounds_max: in "async": how many rounds older they may be. Default: 8.
      wire: the format on the network: "fp32" (default), "bf16", "int8", or their low bits, "mod8"
        or "mod4".
      peers: with how many replicas each part of the model is averaged in a round, 1 (default) to 4.
      alpha: the weight of a peer in the average, above 0 and at most 1. Default: 0.5.
      schedule: which replicas pair up: "hash_cycle" (default), "derangement" or "exponential".
      seed: of that schedule. It has nothing to do with the attribute `seed`.
      segments: into how many parts a round cuts the model. Default: chosen by its size.
      start_round: the rounds are counted from this number on.
      replicas_max: the run does not start with more replicas, as when two jobs have one name.
      round_deadline_ms, start_timeout_ms, rejoin_timeout_ms: hard limits for a round, for the start
        or a join, and for a return to the run. By default these waits go on while data arrives.
      start_patience_ms: without start_timeout_ms: how long the start waits for the other replicas,
        and then for the next data. Default: 600000.
      socket_path: of the daemon. Default: WEIGHTMESH_SOCKET, or /run/weightmesh/attach.sock.
      slots: how many published rounds stay in memory, 2 to 8. Default: 3.
      snapshot_memory: where they are: "host" (default), or "cuda" for GPUDirect RDMA.
      bandwidth_mbit: the rate that the exchanges of "auto" may take in each direction.
      regime: "pretraining", "fine-tuning" or "adaptive", for the outer step of "auto". By default
        freshly initialized weights mean pretraining.
      global_memory: where a GPU reads the global model of "auto": "host" (default), or "cuda",
        which spares the bus and takes 4 bytes per parameter on the GPU.
      share_moments: whether "auto" also averages Adam's second moments. By default it does if the
        replicas have different kinds of data.
      mix_threads: the threads that publish and mix on a CPU, 1 (default) to 64.
      allow_different_init: the number by which weightmesh.h names `init`. It overrides `init`.

    Attributes:
      status: "training" with the mesh, "alone" without it, "drained" by its daemon, or "left".
      steps: how many steps the run has done. A replica that comes later begins with that of the
        others.
      seed: a number for the order of the data, another one on each replica, on each rank of a
        group, and after each restart. Replicas come and go, so do not cut the data into a part for
        each: examples would be lost. Let each shuffle all of it, with this seed.
      run_id, replica_name: the names in use.
      local_steps: the steps from one exchange of a weight to its next, at present.
      out_of_reach: with wire mod8 or mod4: the share of the last round's weights that was too far
        from this replica's to be read. It falls by itself.
      consensus_is_due: other replicas wait in a consensus that this one has not been in.
      should_stop: a replica of the run has called `request_stop`.
      best_score: the winner's score after `take_best`.
"""
