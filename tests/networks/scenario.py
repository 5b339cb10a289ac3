"""A job, the network that it runs on and the faults that it meets, all drawn from one seed."""

import random
from dataclasses import dataclass, field

#: A job sets up, exchanges, changes its groups in two steps, and exchanges again.
STEPS = 5
#: This is GRADWIRE_NCCL_TIMEOUT. Every fault is shorter.
TIMEOUT_S = 12


@dataclass
class Link:
    """A switch to which each host has an interface of this name."""

    name: str
    #: For each host "4", "6", "46", or "" for only the link-local address that all of them have.
    families: list[str]
    #: False is like Docker's bridge, which has the same address on each host and leads nowhere.
    is_connected: bool = True
    has_same_index: bool = True
    mtu: int = 1500


@dataclass
class Fault:
    """It begins just before its step."""

    #: "carrier", "silence", "no route", "firewall", or "pause" for stopped processes.
    kind: str
    host: int
    seconds: float
    link: int = 0


@dataclass
class Scenario:
    #: "nccl", "attach" or "backend".
    job: str
    #: The host of each rank.
    ranks: list[int]
    links: list[Link]
    variables: dict[str, str] = field(default_factory=dict)
    #: By step.
    faults: dict[int, Fault] = field(default_factory=dict)
    #: How NCCL leaves its first communicator.
    leave: str = "abort"
    #: The families to which a host resolves the others' names and its own. "" gives 127.0.1.1.
    other_names: str = "4"
    own_name: str = "4"
    #: A host that accepts no incoming connections.
    behind_firewall: int | None = None
    #: Gloo's further groups, and its soft limit on open files.
    groups: int = 1
    open_files: int = 1024

    @property
    def hosts(self):
        return range(max(self.ranks) + 1)


def draw(seed):
    """Most scenarios work without gradwire, since only those can reveal anything."""
    rng = random.Random(seed)
    hosts = rng.choice([2, 2, 3])
    job = ["nccl", "attach", "nccl", "backend"][seed % 4]
    scenario = Scenario(job, list(range(hosts)), _draw_links(rng, hosts))
    (_draw_for_nccl if job == "nccl" else _draw_for_gloo)(rng, scenario)
    connected = sum(link.is_connected for link in scenario.links)
    for step in sorted(rng.sample(range(STEPS), rng.choice([0, 1, 1, 2]))):
        # Without a carrier at the start, the choice of interfaces would depend on timing.
        kinds = ["silence", "no route", "firewall", "pause", *["carrier"] * (3 if step else 0)]
        # Faults in consecutive steps can add up to one outage, which must end before the time-out.
        left_s = 10 - sum(fault.seconds for fault in scenario.faults.values())
        scenario.faults[step] = Fault(
            rng.choice(kinds),
            rng.randrange(hosts),
            min(rng.choice([1, 2, 4, 9]), left_s),
            rng.randrange(connected),
        )
    return scenario


def _draw_links(rng, hosts):
    families = [rng.choice(["4", "4", "46", "46", "6"])] * hosts
    links = [Link(rng.choice(["eth0", "bond0"]), families, mtu=rng.choice([1280, 1500, 9000]))]
    if rng.random() < 0.5:
        families = [rng.choice(["4", "4", "46", "6", ""])] * hosts
        if rng.random() < 0.5:
            families[rng.randrange(hosts)] = rng.choice(["", "", "46"])
        name = rng.choice(["eth1", "eth1", "ib0"])
        links.append(Link(name, families, has_same_index=rng.random() < 0.8))
    if rng.random() < 0.3:
        links.append(Link(rng.choice(["docker0", "virbr0"]), ["4"] * hosts, is_connected=False))
    return links


def _draw_variables(rng, choices):
    return {name: rng.choice(values) for name, values in choices.items() if rng.random() < 0.3}


def _draw_for_nccl(rng, scenario):
    first = scenario.links[0]
    scenario.leave = rng.choice(["abort", "destroy"])
    choices = {
        "NCCL_SOCKET_IFNAME": [f"={first.name}", "eth,bond,ib", "^lo,docker,virbr"],
        "NCCL_SOCKET_FAMILY": ["AF_INET6", *["AF_INET"] * ("4" in first.families[0])],
        "NCCL_SOCKET_NTHREADS": ["1", "2"],
        "NCCL_NSOCKS_PERTHREAD": ["2", "4"],
        "NCCL_SOCKET_RETRY_CNT": ["100"],
        "NCCL_SOCKET_RCVBUF": ["65536"],
        "NCCL_CROSS_NIC": ["0", "1"],
        "NCCL_OOB_NET_ENABLE": ["1"],
        "GRADWIRE_NCCL_COMPRESS": ["always"],
    }
    scenario.variables = _draw_variables(rng, choices)


def _draw_for_gloo(rng, scenario):
    names = [link.name for link in scenario.links if link.is_connected]
    choices = {
        "GLOO_SOCKET_IFNAME": [*names, ",".join(names)],
        "NCCL_SOCKET_IFNAME": [*names, "^lo", "wlan"],
    }
    scenario.variables = _draw_variables(rng, choices)
    families = scenario.links[0].families[0]
    scenario.other_names = rng.choice([families, *families])
    scenario.own_name = rng.choice([families, scenario.other_names])
    if "GLOO_SOCKET_IFNAME" in scenario.variables and rng.random() < 0.5:
        scenario.own_name = ""
    if rng.random() < 0.25:
        scenario.ranks.insert(rng.choice([1, 2]), rng.choice(scenario.hosts))
    if rng.random() < 0.2:
        scenario.behind_firewall = scenario.hosts[-1]
    if rng.random() < 0.2:
        scenario.groups, scenario.open_files = 8, 128
