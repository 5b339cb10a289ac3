"""Real s3fs against moto's server, and the real Hub client against a mock, both on loopback."""

import base64
import json
import os
import socket
import threading

import fsspec
import pytest
from flask import Flask, request
from fsspec.implementations.dirfs import DirFileSystem
from gradwire import WeightPublisher, WeightSubscriber
from huggingface_hub import constants
from moto.server import create_backend_app
from weight_versions import assert_one_winner, assert_same, tiny, wins
from werkzeug.serving import make_server
from werkzeug.wrappers import Response


class Remote:
    """Serves a WSGI application, and lets a test act just before a write reaches it."""

    def __init__(self, app, protocol, path):
        self.app, self.protocol, self.path = app, protocol, path
        self.url = f"{protocol}://{path}"
        self.requests, self.writes, self.before_write = [], 0, {}
        self.rejects_conditions = False
        self.server = make_server("127.0.0.1", 0, self, threaded=True)
        self.endpoint = f"http://127.0.0.1:{self.server.port}"
        threading.Thread(target=self.server.serve_forever, args=(0.02,), daemon=True).start()

    def __call__(self, environ, start):
        self.requests.append(environ["PATH_INFO"])
        if self.rejects_conditions and {"HTTP_IF_MATCH", "HTTP_IF_NONE_MATCH"} & set(environ):
            return Response("<Error><Code>NotImplemented</Code></Error>", 501)(environ, start)
        if environ["REQUEST_METHOD"] == "PUT" or "/commit/" in environ["PATH_INFO"]:
            self.writes += 1
            self.before_write.pop(self.writes, lambda: None)()
        return self.app(environ, start)

    def client(self):
        """A file system with its own caches, as another process would have."""
        return DirFileSystem(self.path, fsspec.filesystem(self.protocol, skip_instance_cache=True))


def hub_app():
    """One repository with one branch. All files are uploaded inline, not by Xet or LFS."""
    app, commits, api = Flask("hub"), [{}], "/api/models/team/policy"
    absent = "", 404, {"X-Error-Code": "EntryNotFound"}

    def head():
        return f"{len(commits) - 1:040x}"

    @app.get(api)
    @app.get(f"{api}/revision/main")
    def info():
        return {"id": "team/policy", "sha": head()}

    @app.get(f"{api}/tree/main")
    @app.get(f"{api}/tree/main/<folder>")
    def tree(folder=""):
        files = commits[-1].items()
        return [{"type": "file", "path": p, "size": len(x), "oid": "0"} for p, x in files] or absent

    @app.get("/team/policy/resolve/<revision>/<path:path>")
    def resolve(revision, path):
        return commits[-1 if revision == "main" else int(revision, 16)].get(path, absent)

    @app.post(f"{api}/preupload/main")
    def preupload():
        mode = {"uploadMode": "regular", "shouldIgnore": False}
        return {"files": [file | mode for file in request.json["files"]]}

    @app.post(f"{api}/commit/main")
    def commit():
        header, *changes = (json.loads(line)["value"] for line in request.data.splitlines())
        if header.get("parentCommit", head()) != head():
            return {"error": "the branch has moved"}, 412
        files = dict(commits[-1])
        for change in changes:
            files.pop(change["path"], None)
            if "content" in change:
                files[change["path"]] = base64.b64decode(change["content"])
        commits.append(files)
        return {"commitOid": head(), "commitUrl": f"{request.host_url}team/policy/commit/{head()}"}

    return app


@pytest.fixture(params=["s3", "hf"])
def remote(request, monkeypatch, tmp_path):
    def loopback_only(host, *arguments, resolve=socket.getaddrinfo, **options):
        assert host == "127.0.0.1"
        return resolve(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", loopback_only)
    for name in list(os.environ):
        if name.startswith("AWS_") or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_DEFAULT_REGION", "us-east-1")
    for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"):
        monkeypatch.setenv(name, os.devnull)
    if request.param == "s3":
        remote = Remote(create_backend_app("s3"), "s3", f"bucket/{tmp_path.name}")
        options = {"endpoint_url": remote.endpoint, "key": "dummy", "secret": "dummy"}
    else:
        remote = Remote(hub_app(), "hf", "team/policy/run")
        options = {"endpoint": remote.endpoint, "token": "dummy"}
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)
    monkeypatch.setitem(fsspec.config.conf, request.param, options)
    client = remote.client()
    assert client.fs.storage_options.items() >= options.items()
    if request.param == "s3":
        client.fs.call_s3("create_bucket", Bucket="bucket")
    client.pipe_file("notes.txt", b"makes the listing worth caching")
    yield remote
    remote.server.shutdown()


def test_a_subscriber_follows_through_retention_and_a_rewind(remote):
    subscriber, held = WeightSubscriber(remote.url), tiny(9)
    assert subscriber.newest() is None
    publisher = WeightPublisher(remote.client(), anchor_every=2, keep=2, rewind=True)
    for run, version in enumerate([0, 1, 2, 3, 3, 4]):
        publisher.publish(version, tiny(version, run))
        assert subscriber.update(held).to_version == version
        assert_same(held, tiny(version, run))
    assert publisher.prune(1) == 3
    assert subscriber.verify() == []


def test_a_publisher_keeps_the_route_around_a_truncated_anchor(remote):
    publisher = WeightPublisher(remote.client(), anchor_every=2, keep=2)
    for version in range(3):
        publisher.publish(version, tiny(version))
    remote.client().pipe_file("00000002.anchor.gw", b"cut")
    with pytest.warns(UserWarning, match="00000002.anchor.gw has 3 bytes instead of"):
        publisher.publish(3, tiny(3))
    assert_same(WeightSubscriber(remote.url).checkout(), tiny(3))


def test_a_version_takes_two_writes(remote):
    publisher = WeightPublisher(remote.url)
    publisher.publish(0, tiny(0))
    remote.requests, remote.writes = [], 0
    publisher.publish(1, tiny(1))
    assert remote.writes == 2
    assert not any("/tree/" in path for path in remote.requests)


def test_the_server_rejects_the_slower_of_two_writers(remote):
    other = remote.client()
    assert wins(other, 0, 0)
    for version in (1, 2):  # overtaken at the upload, then at the manifest
        results = []
        remote.before_write[remote.writes + version] = lambda v=version, r=results: r.append(
            wins(other, v, 0)
        )
        results.append(wins(remote.url, version, 1))
        assert results == [True, False]
        assert_one_winner(remote.url, version, results)
    assert WeightPublisher(other).prune(9) == 0


@pytest.mark.parametrize("remote", ["s3"], indirect=True)
def test_a_server_without_conditional_writes_is_usable(remote):
    remote.rejects_conditions = True
    for version in range(2):
        assert_one_winner(remote.url, version, [wins(remote.url, version, run) for run in (0, 1)])
