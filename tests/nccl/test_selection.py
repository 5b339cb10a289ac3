"""Under the command, NCCL uses the plugin where it would otherwise use its sockets."""

import os
import re

import pytest
from nccl.jobs import CLI, NEWEST, OLDEST
from nccl.other_plugins import build_plugin, build_verbs, on_rdma_node

from testbed.nccl.ranks import FOLDER, RELEASE, RankError, join

#: These read their variables through the plugin.
RECENT = ["2.28.9", RELEASE, NEWEST]
IN_USE = r"NCCL plugin \S+ is in use"


@pytest.fixture
def run(start, tmp_path):
    """Returns the network and gradwire's messages. The script sets variables after the command."""

    def run(script=(), image=None, release=RELEASE, link_layer=None):
        (tmp_path / "bin").mkdir()
        (tmp_path / "lib/python3.12").mkdir(parents=True)
        (tmp_path / "lib/python3.12/site-packages").symlink_to(FOLDER / release)
        variables = {"PATH": f"{tmp_path}/bin:{os.defpath}", **(image or {})}
        variables |= {"NCCL_MAX_NCHANNELS": "1", "NCCL_MAX_P2P_NCHANNELS": "1"}
        prefix = [CLI, "nccl", "--", "env", *script]
        if link_layer:
            if os.geteuid() != 0:
                pytest.skip("needs root")
            prefix[:0] = on_rdma_node(link_layer)
            variables |= {"NCCL_IB_DISABLE": "0", "NCCL_IBVERBS_LIB": "libm.so.6"}
        (rank,) = start([variables], [prefix], release=release).ranks
        for _ in range(2):
            join([rank], "world")
            rank.ask("destroy world")
        rank.finish()
        (network,) = set(re.findall(r"Using network (\w+)", rank.log()))
        return network, " ".join(re.findall(r"^gradwire: .*", rank.log(), re.MULTILINE))

    return run


@pytest.mark.parametrize("release", [OLDEST, *RECENT])
def test_a_script_that_chooses_sockets_gets_the_plugin(run, release):
    assert re.search(IN_USE, run(["NCCL_NET=Socket"], release=release)[1])


@pytest.mark.parametrize("release", RECENT)
def test_a_script_that_turns_other_plugins_off_gets_the_plugin(run, release):
    assert run(["NCCL_NET_PLUGIN=none"], release=release)[0] == "gradwire"


@pytest.mark.parametrize("image", [{}, {"GRADWIRE_NCCL_FORCE": "1"}])
def test_on_an_old_release_such_a_script_runs_with_a_message(run, image):
    network, said = run(["NCCL_NET_PLUGIN=none"], image, OLDEST)
    assert (network, "NCCL_NET_PLUGIN" in said) == ("Socket", True)


@pytest.mark.parametrize("release", [OLDEST, RELEASE])
def test_such_a_script_also_runs_if_the_command_cannot_find_its_nccl(run, tmp_path, release):
    (tmp_path / "train.sh").write_text('export NCCL_NET_PLUGIN="None"\nexec "$@"')
    network, said = run(["sh", tmp_path / "train.sh"], {"PATH": os.defpath}, release)
    assert network == ("Socket" if release == OLDEST else "gradwire")
    assert "NCCL_NET_PLUGIN" in said


@pytest.mark.parametrize("release", [OLDEST, RELEASE])
@pytest.mark.parametrize("setting", ["GRADWIRE_DISABLE=True", "GRADWIRE_NCCL_THREADS=many"])
def test_a_script_that_rules_the_plugin_out_runs_and_is_told(run, release, setting):
    network, said = run([setting], release=release)
    assert network == "Socket"
    assert f"is not used: {setting.partition('=')[0]}" in said


@pytest.mark.parametrize("release", [OLDEST, *RECENT])
def test_an_images_idle_plugin_is_passed_over(run, tmp_path, release):
    image = build_plugin(tmp_path / "libnccl-net.so", devices=0)
    network, said = run(image=image, release=release)
    # Under that name the plugin also serves a communicator that asks for NCCL's sockets.
    assert network == ("gradwire" if release == OLDEST else "socket")
    assert re.search(IN_USE, said)


@pytest.mark.parametrize("release", ["2.28.9", RELEASE])
@pytest.mark.parametrize("has_idle_plugin", [False, True])
@pytest.mark.parametrize("names", [("Socket", "gradwire"), ("gradwire", "Socket")], ids="-".join)
def test_communicators_that_ask_for_sockets_or_for_gradwire_get_the_plugin(
    start, tmp_path, release, has_idle_plugin, names
):
    image = build_plugin(tmp_path / "libnccl-net.so", devices=0) if has_idle_plugin else {}
    (rank,) = start([image], [[CLI, "nccl", "--"]], release=release).ranks
    for name in names:
        rank.ask(f"init group{name} {rank.ask('id')} 0 1 {name}")
        assert re.search(IN_USE, rank.log())
    first, second = re.findall(r"Using network (\w+)", rank.log())
    assert first == second != "Socket"


@pytest.mark.parametrize("link_layer", [None, "Unknown"])
@pytest.mark.parametrize("name", [None, "ofi"])
def test_a_working_plugin_that_only_the_script_finds_is_kept(run, tmp_path, link_layer, name):
    build_plugin(tmp_path / (f"libnccl-net-{name}.so" if name else "libnccl-net.so"), devices=1)
    image = {"NCCL_NET_PLUGIN": name} if name else {}
    network, said = run([f"LD_LIBRARY_PATH={tmp_path}"], image, link_layer=link_layer)
    assert (network, said.count("not used")) == ("Other", 1)


@pytest.mark.parametrize(
    ("link_layer", "script", "cause"),
    [
        ("Unknown", [], "no working plugin"),
        ("InfiniBand", ["NCCL_IB_DISABLE=1"], "NCCL_IB_DISABLE"),
    ],
)
def test_rdma_that_the_job_cannot_use_is_named_and_the_plugin_serves(
    run, link_layer, script, cause
):
    network, said = run(script, link_layer=link_layer)
    assert network == "gradwire"
    assert re.search(f"cannot use this node's RDMA device mlx5_0, because [^.]*{cause}", said)


@pytest.fixture
def two_sites(start, tmp_path):
    """Starts a rank with InfiniBand at each site, under the command with these flags."""
    if os.geteuid() != 0:
        pytest.skip("needs root")

    def two_sites(*flags):
        prefix = [*on_rdma_node("InfiniBand"), CLI, "nccl", *flags, "--"]
        return start([build_verbs(tmp_path)] * 2, [prefix] * 2)

    return two_sites


def join_alone(rank, name, network=""):
    """Returns the network that NCCL has given the new communicator."""
    rank.ask(f"init {name} {rank.ask('id')} 0 1 {network}")
    return re.findall(r"Using network (\w+)", rank.log())[-1]


@pytest.mark.parametrize("order", [("site", "world"), ("world", "site")], ids="-".join)
def test_under_force_groups_that_name_infiniband_keep_it_and_the_others_get_the_plugin(
    two_sites, order
):
    job = two_sites("--force")
    for name in order:
        if name == "world":
            join(job.ranks, name)
        else:
            assert [join_alone(rank, name, "IB") for rank in job.ranks] == ["IB"] * 2
    join(job.ranks, "later")
    for name in ("world", "later"):
        job.all_reduce(name, "bf16", 2**18)
    for rank in job.ranks:
        rank.finish()
        assert "Socket" not in rank.networks()
        assert re.search(r"this rank sent .* for NCCL's 1\.0 MB", rank.log())


def test_without_force_a_group_beside_infiniband_cannot_name_the_plugin(two_sites):
    rank, _ = two_sites().ranks
    assert join_alone(rank, "unnamed") == "IB"
    assert join_alone(rank, "sockets", "Socket") == "Socket"
    with pytest.raises(RankError):
        join_alone(rank, "plugin", "gradwire")


def test_a_rank_names_misspelled_variables_and_a_file_that_holds_ours(run, tmp_path):
    (tmp_path / ".deepspeed_env").write_text("NCCL_NET_PLUGIN=gradwire\n")
    _, said = run([f"--chdir={tmp_path}", "GRADWIRE_HISTORY=off"])
    assert "did you mean GRADWIRE_NCCL_HISTORY?" in said
    assert ".deepspeed_env holds the plugin's variables" in said


@pytest.mark.parametrize("release", [OLDEST, RELEASE])
@pytest.mark.parametrize(("is_saved", "network"), [(True, "Socket"), (False, "gradwire")])
def test_only_variables_that_accelerate_has_saved_are_ignored(run, release, is_saved, network):
    script = ["--unset=NCCL_GRADWIRE_THIS_JOB", f"ACCELERATE_USE_DEEPSPEED={is_saved}"]
    assert run(script, release=release)[0] == network
