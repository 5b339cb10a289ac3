"""Imitations of the network plugins in container images, and of nodes with RDMA hardware."""

import subprocess

#: With a device, version 6 is enough for a communicator of one rank.
SOURCE = """
struct properties { char *name, *path; long guid; int kinds, speed, port; float delay; int a, b; };
typedef void (*logger)(int, long, char *, int, char *, ...);
#if VERSION < 11
static int init(logger log) {
#else
static int init(void **context, long id, int *config, logger log) {
  *context = config + *config;
#endif
  log(3, 1, "other", 0, "starting");
  if (DEVICES < 0) __builtin_trap();
  return 0;
}
static int devices(int *count) { *count = DEVICES; return 0; }
static int describe(int device, struct properties *out) {
  *out = (struct properties){"fast0", 0, 0, 1, 400000, 1, 0, 1024, 1};
  return 0;
}
void *TABLE[24] = {"Other", init, devices, describe};
"""


def build_plugin(path, devices, version=6):
    """With a negative number of devices it crashes. Returns the variables that find it."""
    macros = [f"-DDEVICES={devices}", f"-DVERSION={version}", f"-DTABLE=ncclNetPlugin_v{version}"]
    command = ["cc", "-shared", "-fPIC", *macros, "-x", "c", "-", "-o", path]
    subprocess.run(command, input=SOURCE, text=True, check=True)
    return {"LD_LIBRARY_PATH": str(path.parent)}


def rdma_node(link_layer):
    """Returns a script that gives a mount namespace an active port. EFA's layer is Unknown."""
    return f"""
        mount -t tmpfs none /sys/class; mkdir /sys/class/dev; mount --rbind /dev /sys/class/dev
        mount -t tmpfs none /dev; ln -s /sys/class/dev/null /sys/class/dev/urandom /dev
        port=/sys/class/infiniband/mlx5_0/ports/1
        mkdir -p $port /dev/infiniband/uverbs0 /dev/shm
        echo "4: ACTIVE" > $port/state; echo {link_layer} > $port/link_layer"""
