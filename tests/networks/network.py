"""A scenario's hosts and switches, in network namespaces that are connected to nothing else."""

import contextlib
import ctypes
import os
import socket
import subprocess
import time
import uuid

CLONE_NEWNS, CLONE_NEWUTS, CLONE_NEWNET = 0x20000, 0x4000000, 0x40000000


def run(command, lines=()):
    done = subprocess.run(command.split(), input="\n".join(lines), capture_output=True, text=True)
    if done.returncode:
        raise OSError(f"{command}: {done.stderr}")
    return done.stdout


def ip(space, *lines):
    return run(f"ip -n {space} -batch -", lines)


def address(family, link, host):
    return f"10.77.{link}.{host + 1}" if family == "4" else f"fd77:{link}::{host + 1}"


class Network:
    def __init__(self, scenario, cleanup):
        self._scenario = scenario
        self._switch = f"gw{uuid.uuid4().hex[:8]}"
        self.spaces = [f"{self._switch}-{host}" for host in scenario.hosts]
        for space in [self._switch, *self.spaces]:
            run(f"ip netns add {space}")
            cleanup.callback(run, f"ip netns del {space}")
        links = range(len(scenario.links))
        ip(self._switch, *(f"link add switch{i} up type bridge mcast_snooping 0" for i in links))
        for host in scenario.hosts:
            self._connect(host)
        for host in scenario.hosts:
            for link in links:
                self._wait_for_state(host, link, is_up=True)
                if host == scenario.behind_firewall:
                    self._drop_connection_requests(f"port{link}-{host}")

    def _connect(self, host):
        own, ports = ["link set lo up"], []
        for i, link in enumerate(self._scenario.links):
            port, index = f"port{i}-{host}", 100 * (i + 1) + (0 if link.has_same_index else host)
            own += [
                f"link add {link.name} index {index} mtu {link.mtu} type veth"
                f" peer name {port} mtu {link.mtu} netns {self._switch}",
                f"link set {link.name} addrgenmode none",
                f"link set {link.name} up",
                f"addr add fe80::{i}:{host + 1}/64 dev {link.name} nodad",
            ]
            for family in link.families[host]:
                text = address(family, i, host if link.is_connected else 0)
                own.append(
                    f"addr add {text}/{'24' if family == '4' else '64 nodad'} dev {link.name}"
                )
            ports.append(f"link set {port} up" + f" master switch{i}" * link.is_connected)
        # This reaches the other hosts' IPv4 addresses on links where this host has none.
        own.append(f"route add 10.77.0.0/16 dev {self._scenario.links[0].name}")
        ip(self.spaces[host], *own)
        ip(self._switch, *ports)

    def _wait_for_state(self, host, link, is_up):
        """The kernel takes up to a second to report a change of the carrier."""
        ends = {
            self.spaces[host]: self._scenario.links[link].name,
            self._switch: f"port{link}-{host}",
        }
        for space, name in ends.items():
            while ("state UP" in ip(space, f"link show {name}")) != is_up:
                time.sleep(0.1)

    def _drop_connection_requests(self, port):
        """Packets with SYN and without ACK go to a queue that holds none."""
        match = f"filter add dev {port} parent 1: protocol"
        lines = [
            f"qdisc add dev {port} root handle 1: htb",
            f"class add dev {port} parent 1: classid 1:2 htb rate 1mbit",
            f"qdisc add dev {port} parent 1:2 pfifo limit 0",
            f"{match} ip u32 match ip protocol 6 0xff match u8 0x02 0x12 at 33 flowid 1:2",
            f"{match} ipv6 u32 match ip6 protocol 6 0xff match u8 0x02 0x12 at 53 flowid 1:2",
        ]
        run(f"tc -n {self._switch} -batch -", lines)

    @contextlib.contextmanager
    def disturbed_by(self, fault):
        port, space = f"port{fault.link}-{fault.host}", self.spaces[fault.host]
        with contextlib.ExitStack() as repair:
            if fault.kind == "carrier":
                ip(self._switch, f"link set {port} down")
                self._wait_for_state(fault.host, fault.link, is_up=False)
                repair.callback(self._wait_for_state, fault.host, fault.link, is_up=True)
                repair.callback(ip, self._switch, f"link set {port} up")
            elif fault.kind == "silence":
                ip(self._switch, f"link set {port} nomaster")
                repair.callback(ip, self._switch, f"link set {port} master switch{fault.link}")
            elif fault.kind == "no route":
                subnets = [f"10.77.{fault.link}.0/25", f"fd77:{fault.link}::/65"]
                ip(space, *(f"route add unreachable {subnet}" for subnet in subnets))
                repair.callback(ip, space, *(f"route del unreachable {each}" for each in subnets))
            elif fault.kind == "firewall" and fault.host != self._scenario.behind_firewall:
                self._drop_connection_requests(port)
                repair.callback(run, f"tc -n {self._switch} qdisc del dev {port} root")
            yield

    def enter(self, host, folder):
        """Move this process to a host, with its name and its view of the others' names."""
        libc = ctypes.CDLL(None, use_errno=True)
        with open(f"/run/netns/{self.spaces[host]}") as space:
            if libc.setns(space.fileno(), CLONE_NEWNET) or libc.unshare(CLONE_NEWNS | CLONE_NEWUTS):
                raise OSError(ctypes.get_errno(), "cannot enter the host's namespaces")
        socket.sethostname(f"host{host}")
        names = "127.0.0.1 localhost\n"
        for each in self._scenario.hosts:
            families = self._scenario.own_name if each == host else self._scenario.other_names
            for text in [address(family, 0, each) for family in families] or ["127.0.1.1"]:
                names += f"{text} host{each}\n"
        run("mount --make-rprivate /")
        for name, text in {"hosts": names, "nsswitch.conf": "hosts: files\n"}.items():
            (path := folder / f"{name}.{os.getpid()}").write_text(text)
            run(f"mount --bind {path} /etc/{name}")
