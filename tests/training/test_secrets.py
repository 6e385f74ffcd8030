"""Runs with the passwords of real servers store none of them, and resume."""

import base64
import dataclasses
import http.server
import shutil
import subprocess
import sys
import threading

import pytest

from jaxlab import config, research
from jaxlab.cli import run_command
from jaxlab.errors import ConfigError, UserError
from jaxlab.health.supervisor.reporting.hook import open_hook
from jaxlab.islands.membership.rendezvous import open_store
from jaxlab.rl import launch
from jaxlab.rl.data_manager import database
from jaxlab.rl.data_manager.released_schemas import schema_name
from jaxlab.rl.data_manager.schema import TABLES
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.train import train
from tests.core.support.pair import PAIR_FILE
from tests.rl.support import runs as rl_runs
from tests.support import postgres, redis_server
from tests.support.runs import find_files_with, free_port
from tests.training.support.programs import tiny_pair

pytestmark = pytest.mark.slow
SECRET = "hunter2"


@pytest.fixture
def redis_url():
    """A function that gives a server a new password, and returns its URL."""
    if not shutil.which("redis-server"):
        pytest.skip("redis-server is not installed")
    import redis

    with redis_server.server() as server:

        def change_password(password):
            with redis.Redis.from_url(server.address) as client:
                client.config_set("requirepass", password)
            server.address = f"redis://:{password}@127.0.0.1:{server.port}"
            return server.address

        yield change_password


def make_island_run(tmp_path, url, steps):
    island = config.Island("a", rendezvous=url, key=str(tmp_path / "key"))
    return tiny_pair(tmp_path, steps=steps, island=island)


@pytest.mark.requires("redis")
def test_island_resumes_with_another_password(redis_url, tmp_path, capfd, monkeypatch):
    first = make_island_run(tmp_path, redis_url(f"{SECRET}a"), steps=2)
    train(first)
    assert not find_files_with(SECRET, tmp_path)
    stored = tmp_path / "run/config.json"
    config.save(first, stored)  # as releases up to 0.5 did
    train(make_island_run(tmp_path, redis_url(f"{SECRET}b"), steps=4))
    with pytest.raises(ConfigError, match="island.rendezvous .* are not stored"):
        run_command(["train", str(stored), "--code", PAIR_FILE, "--steps=6"])
    monkeypatch.setenv("JAXLAB_SECRET_URLS", redis_url(f"{SECRET}c"))
    run_command(["train", str(stored), "--code", PAIR_FILE, "--steps=6"])
    output = "".join(capfd.readouterr())
    assert "restored from step 2" in output and "restored from step 4" in output
    assert SECRET not in output and not find_files_with(SECRET, tmp_path)


@pytest.mark.requires("redis")
def test_supervised_island_logs_no_password(redis_url, tmp_path):
    config.save(make_island_run(tmp_path, "", steps=2), tmp_path / "tiny.json")
    hook = f"http://me:{SECRET}@127.0.0.1:{free_port()}/{SECRET}"
    command = [sys.executable, "-m", "jaxlab", "supervise", "--local=1", "--hook", hook]
    command += ["--", "jaxlab", "train", str(tmp_path / "tiny.json")]
    command += ["--code", PAIR_FILE, "--island.rendezvous", redis_url(SECRET)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600)
    output = done.stdout + done.stderr
    assert done.returncode == 0 and "the hook http://127.0.0.1" in output, output
    assert SECRET not in output and not find_files_with(SECRET, tmp_path)


@pytest.mark.requires("redis")
@pytest.mark.parametrize("mark", ["", *"/?#[@"])
def test_redis_error_quotes_no_part_of_a_password(redis_url, mark):
    url = redis_url("right").replace("right", f"{SECRET}{mark}{SECRET}")
    with pytest.raises(UserError) as caught:
        open_store(url)
    assert SECRET not in str(caught.value) and caught.value.__cause__ is None


@pytest.fixture(scope="module")
def server():
    """A server that trusts the user `test`, and asks the user `me` for a password."""
    if postgres.find_binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    with postgres.server() as address:
        rules = "local all test trust\nlocal all me scram-sha-256\n"
        (postgres.folder_of(address) / "data/pg_hba.conf").write_text(rules)
        execute(address, "CREATE USER me SUPERUSER; SELECT pg_reload_conf()")
        yield address


def execute(address, statement):
    import psycopg

    with psycopg.connect(address) as connection:
        connection.execute(statement)


@pytest.mark.requires("psycopg")
def test_agent_resumes_with_another_password(server, tmp_path, capfd, monkeypatch):
    urls = [server.replace("test@", f"me:{SECRET}1@")]
    urls += [server.replace("test@", "me@") + f"&password={SECRET}2"]
    for steps, url in enumerate(urls, 1):
        execute(server, f"ALTER USER me PASSWORD '{SECRET}{steps}'")
        launch.train(rl_runs.smallest(tmp_path, steps=steps, store=url))
    evaluate = ["eval", str(tmp_path), "--seeds=1000000:1000002", "--actors=policy"]
    with pytest.raises(UserError, match="not stored, so set PGPASSWORD"):
        run_command(evaluate)
    monkeypatch.setenv("PGPASSWORD", f"{SECRET}2")
    run_command(evaluate)
    output = "".join(capfd.readouterr())
    assert output.count("update 1/") == output.count("update 2/") == 1
    assert SECRET not in output and not find_files_with(SECRET, tmp_path)


@pytest.mark.requires("psycopg")
@pytest.mark.parametrize("mark", ["", *"/@% "])
def test_postgres_error_quotes_no_part_of_a_password(server, tmp_path, mark):
    url = server.replace("test@", f"me:{SECRET}{mark}{SECRET}@")
    with pytest.raises(UserError) as caught:
        Store(tmp_path, url)
    assert SECRET not in str(caught.value) and caught.value.__cause__ is None


@pytest.mark.requires("psycopg")
def test_every_path_to_a_folder_finds_its_schema(server, tmp_path):
    def find_schema(path):
        with Store(path, server) as store:
            return store.database.schema

    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to("real")
    names = "real/a", "link/a", "real/../link/a/"
    assert len({find_schema(f"{tmp_path}/{name}") for name in names}) == 1
    released = schema_name(tmp_path / "link/b")
    database.connect(server, released, TABLES).close()
    assert find_schema(tmp_path / "link/b") == released


def test_environment_is_not_given_a_redacted_url(tmp_path):
    arguments = {"url": "http://127.0.0.1/?token=..."}
    envs = dataclasses.replace(rl_runs.tiny(tmp_path).envs, arguments=arguments)
    with pytest.raises(ConfigError, match="envs.arguments.url .* are not stored"):
        make_env(envs)


def test_webhook_receives_its_login():
    requests = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            requests.append((self.path, self.headers["Authorization"]))
            self.send_response(204)
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as site:
        thread = threading.Thread(target=site.handle_request, daemon=True)
        thread.start()
        url = f"http://me:a%2Fb@127.0.0.1:{site.server_port}/hook?token=c"
        with open_hook(url, pytest.fail, timeout=600.0) as send:
            send({"event": "done"})
    assert requests == [
        ("/hook?token=c", f"Basic {base64.b64encode(b'me:a/b').decode()}")
    ]


@pytest.mark.requires("pydantic_ai")
def test_study_stores_no_password_of_its_server(tmp_path, monkeypatch, capfd):
    url = f"http://me:{SECRET}@127.0.0.1:{free_port()}/v1"
    model = research.ModelOptions("openai:a", base_url=url)
    settings = research.Settings(research.Budget(turns=0))
    assert research.run("Why?", tmp_path, model=model, settings=settings).code == 3
    with pytest.raises(ConfigError, match="--base-url .* are not stored"):
        research.resume(tmp_path)
    monkeypatch.setenv("JAXLAB_SECRET_URLS", url)
    assert research.resume(tmp_path).code == 3
    assert SECRET not in "".join(capfd.readouterr())
    assert not find_files_with(SECRET, tmp_path)
