/* transfer.h: copies state other than the weights between replicas, such as an optimizer's.
 *
 * The state consists of numbered *parts*, each a string of bytes of any length, which the library
 * reads and writes through the trainer's callbacks. The replica with the highest `rank` is the
 * *winner*, and the others get its parts where their own differ. The bytes go through the daemons,
 * as weights do. A transfer needs 40 MB of memory, whatever its size, and resumes after a link has
 * been down for up to 20 s. There are three ways to use it:
 *
 * 1. Among all replicas, as after the start of a run. Each calls weightmesh_transfer_state with the
 *    same id in `meeting`, such as weightmesh_joined.start_id.
 * 2. To a replica that joins. All trainers set options.state_parts and options.open_state. The
 *    library calls open_state before each transfer: on the joiner after options.prepare_join, and
 *    with `sends` = 1 on one other replica, during a sync or in weightmesh_serve. It fills
 *    `transfer` from `sizes` on and returns 0, or returns 1 to decline. It must not use the handle.
 *    A sender's callbacks run on another thread while it trains on, so they must read a copy. The
 *    joiner should use the state of the last transfer once the run's weights have replaced its own.
 * 3. To one chosen replica. Call weightmesh_transfer_state with its weightmesh_totals.id as
 *    `guest`. It finds `meeting` in its weightmesh_totals.invitation, and makes the same call. */
#ifndef WEIGHTMESH_TRANSFER_H_
#define WEIGHTMESH_TRANSFER_H_

#include "weightmesh/weightmesh.h"

#ifdef __cplusplus
extern "C" {
#endif

#define WEIGHTMESH_PARTS_MAX 4096

/* NOLINTBEGIN(modernize-use-using): this is C. */

/* 0 selects the default, which is given in brackets. */
typedef struct weightmesh_transfer {
  size_t struct_size;

  /* These must be the same on all replicas of the transfer: */
  uint64_t meeting;      /* an id, not 0, that no other transfer of the run has */
  uint64_t replicas;     /* how many take part, 2 to 4096 */
  uint64_t guest;        /* the id of a replica to invite [nobody] */
  uint64_t parts;        /* 1 to WEIGHTMESH_PARTS_MAX */
  uint64_t window_bytes; /* limits one read or write; a multiple of 4, at most 1 GiB [4 MiB] */

  /* A priority, not a process rank. The highest wins, and among equals the lowest replica_name. At
   * most 2^61. */
  uint64_t rank;
  uint64_t patience_ms;  /* how long to wait for the others [15 s, plus 15 s for each GB] */
  const uint64_t* sizes; /* the bytes of each of this replica's parts */

  /* The call uses these on its own thread. It goes through a part in order, from offset 0 on, and
   * reads it at most twice. If `read` or `write` returns another value than 0, the call ends. */
  int (*read)(uint64_t part, uint64_t offset, void* to, size_t bytes, void* context);
  /* The winner's part differs, and has `size` bytes. Returns 1 to get it, or 0 to do without. */
  int (*wants)(uint64_t part, uint64_t size, void* context);
  int (*write)(uint64_t part, uint64_t offset, const void* from, size_t bytes, void* context);
  void* context;
  /* The last callback, with the result. May be NULL. */
  void (*end)(weightmesh_status status, const char* message, void* context);

  /* The library sets it for open_state, if struct_size includes it. 1: the link is slow, so the
   * joiner asks for *brief* state. The sender may then shorten what a few steps restore, such as
   * Adam's moments. It need not, so its bytes must tell their form. */
  uint64_t is_brief;
} weightmesh_transfer;

/* NOLINTEND(modernize-use-using) */

/* Takes part in a transfer, and blocks until it is over. Of `options` it uses socket_path, run_id,
 * replica_name and progress. It needs no handle, so any thread may call it.
 *
 * WEIGHTMESH_OK: every part that this replica wants is written whole, and matches the winner's
 * checksum. After any other status what was written must not be used, and `message` has the cause,
 * cut to `message_bytes` with its final 0. `message` may be NULL. WEIGHTMESH_INTERRUPTED: a
 * callback has ended the call. WEIGHTMESH_INVALID: an argument is wrong, or a part of this
 * replica has changed during the call. WEIGHTMESH_REFUSED: the replicas do not fit each other, so
 * another try does not help. */
WEIGHTMESH_API weightmesh_status weightmesh_transfer_state(const weightmesh_options* options,
                                                           const weightmesh_transfer* transfer,
                                                           char* message, size_t message_bytes);

#ifdef __cplusplus
}
#endif

#endif /* WEIGHTMESH_TRANSFER_H_ */
