#!/usr/bin/env bash
# testbed/own_shm.sh COMMAND... runs a command with its own /dev/shm, which is freed afterwards.
# NCCL leaves 34 MB or more there for each rank that ends without destroying its communicator, and
# the tests end many ranks like that. Without the right to mount, the command uses the shared one.
mount='mount -t tmpfs -o size=100% shm /dev/shm'
if unshare --mount sh -c "$mount" 2>/dev/null; then
  exec unshare --mount --propagation slave sh -c "$mount"' && exec "$@"' sh "$@"
fi
exec "$@"
