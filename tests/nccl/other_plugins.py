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


#: This is enough of libibverbs for NCCL to find one active port, and to use it for a communicator
#: of one rank. The offsets are those of the fields in ibv_device_attr and ibv_port_attr.
VERBS_SOURCE = """
#include <unistd.h>
static struct { void *operations[2]; int kinds[2]; char name[2048]; } device = {.name = "mlx5_0"};
static void *devices[] = {&device, 0};
static long context[256];
void *ibv_get_device_list(int *count) { *count = 1; return devices; }
void *ibv_open_device(void) { return context; }
void *ibv_alloc_pd(void) { return context; }
int ibv_get_async_event(void) { for (;;) pause(); }
int ibv_query_device(void *context, char *out) { out[108] = 64; out[227] = 1; return 0; }
int ibv_query_port(void *context, int port, char *out) {
  out[0] = 4; out[43] = 2; out[44] = 32; out[46] = 1;
  return 0;
}
"""
IDLE_VERBS = """free_device_list get_device_name close_device ack_async_event query_gid query_qp
    dealloc_pd reg_mr dereg_mr create_cq destroy_cq create_qp modify_qp destroy_qp fork_init
    event_type_str"""


def build_verbs(folder):
    """Returns the variables with which NCCL finds InfiniBand on an `rdma_node`."""
    idle = "".join(f"long ibv_{name}(void) {{ return 0; }}\n" for name in IDLE_VERBS.split())
    library, versions = folder / "libverbs.so", folder / "versions"
    versions.write_text("IBVERBS_1.1 { ibv_*; };")
    command = ["cc", "-shared", "-fPIC", f"-Wl,--version-script={versions}", "-x", "c", "-"]
    subprocess.run([*command, "-o", library], input=VERBS_SOURCE + idle, text=True, check=True)
    return {"NCCL_IB_DISABLE": "0", "NCCL_IBVERBS_LIB": str(library)}


def on_rdma_node(link_layer):
    """Returns the prefix that runs a command on such a node. It needs root."""
    return ["unshare", "-m", "sh", "-ec", f'{rdma_node(link_layer)}\nexec "$@"', "sh"]
