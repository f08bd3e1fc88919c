"""The command ``marble``: demo, init, serve, tables, load, query, export, changes, log, status, doctor, members, transfer, snapshot,
backup, restore, verify, certs, token, simulate, version.

Rule 1: a command ends with 0 when it did what was asked, 1 when it failed, 2 when it was asked wrongly, and 128 plus
its number when a signal ended it. A failure says on stderr what is wrong; only what nobody foresaw shows a traceback.

What a command needs is imported when it runs, so that ``marble --help`` is quick and ``marble serve`` loads no demo.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import dataclasses
import logging
import os
import select
import signal
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from types import FrameType
from typing import Any, Final

from marble.commands.allocator import take_allocator
from marble.commands.backup_commands import add_backup_commands
from marble.commands.certs import add_certs_commands, add_credentials_options, credentials
from marble.commands.data_commands import add_data_commands
from marble.commands.init import add_init_command
from marble.commands.member_commands import add_member_commands
from marble.commands.signals import Stopped, signals_raise
from marble.commands.status_commands import add_status_commands
from marble.commands.terminal import harmless
from marble.errors import InvariantError, MarbleError, UsageError
from marble.runtime import paths
from marble.runtime.without_pandas import leave_out_pandas

EXIT_OK: Final = 0
EXIT_FAILED: Final = 1
EXIT_USAGE: Final = 2

_PR_SET_PDEATHSIG: Final = 1
_ALIVE_CHECK_S: Final = 0.5
"""How often a serving process looks whether its engine still runs, and whether there is nothing else to do than to tidy up."""


def run() -> int:
    """The command ``marble``, in a process of its own."""
    leave_out_pandas()
    status = main()
    if _Served.orderly:
        # All is on the disk. To take apart the interpreter, object by object, takes a busy machine seconds, in which the service manager
        # waits with the next start.
        logging.shutdown()
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)
    return status


class _Served:
    """What is known of the node that ran in this process."""

    orderly = False
    """Whether it has stopped, and nothing is left to be done."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line `arguments` (default: the process's own) and return the exit status."""
    parser = _parser()
    options = parser.parse_args(arguments)
    command: Callable[[argparse.Namespace], int] = options.command
    if command is _serve and arguments is None:  # Else the process is somebody else's.
        take_allocator()
    try:
        with credentials(options):
            status = command(options)
            # Here a failure to print the rest can still be told.
            sys.stdout.flush()
            return status
    except BrokenPipeError:
        # The reader (``| head``) has seen enough. Python would complain once more when it flushes at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return EXIT_OK
    except UsageError as error:
        _complain(error)
        return EXIT_USAGE
    except (MarbleError, OSError) as error:
        _complain(error)
        return EXIT_FAILED
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    except Stopped as stopped:
        return 128 + stopped.number


def _complain(error: Exception) -> None:
    print(harmless(f"marble: {error}"), file=sys.stderr)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="marble", description="Replicated Arrow tables inside a Python process.")
    commands = parser.add_subparsers(metavar="COMMAND", required=True)

    demo = commands.add_parser(
        "demo",
        help="run a three-node failover demo",
        description="Start a local cluster, write real data through the Flight client, kill and restart the leader halfway, and "
        "compare every value on every replica with the source.",
    )
    demo.add_argument("--rows", type=int, metavar="N", help="write only the first N rows")
    demo.add_argument("--nodes", type=int, default=3, metavar="N", help="number of nodes (default: %(default)s)")
    demo.add_argument("--batch-rows", type=int, default=1000, metavar="N", help="rows per write (default: %(default)s)")
    demo.add_argument("--file", type=Path, metavar="PATH", help="load this file instead of the flights data set")
    demo.add_argument("--key", dest="key_columns", metavar="A,B", help="with --file: the primary key columns")
    demo.add_argument("--keep", type=Path, metavar="DIR", help="leave the nodes' data and logs in this directory")
    demo.add_argument("--no-kill", action="store_true", help="do not kill the leader")
    demo.set_defaults(command=_demo)

    add_init_command(commands)
    _add_serve(commands)
    add_data_commands(commands)
    log = commands.add_parser(
        "log",
        help="print the log of a node as a table",
        description="Print every row of a node's Raft log. This only reads, and is safe while the node runs.",
    )
    log.add_argument("directory", type=Path, metavar="DIR", help="a node's data directory")
    log.set_defaults(command=_log)

    add_member_commands(commands)
    add_backup_commands(commands)
    add_status_commands(commands)
    add_certs_commands(commands)
    simulate = commands.add_parser(
        "simulate",
        help="run deterministic fault simulations",
        description="Simulate a cluster with its network, disks and clocks in one thread, and inject faults. Check Raft's "
        "invariants after each event, and linearizability at the end. Each seed gives one reproducible history.",
    )
    simulate.add_argument(
        "--seeds", type=int, metavar="N", help="number of histories (default: 100, or until --minutes have passed)"
    )
    simulate.add_argument(
        "--first-seed", type=int, default=1, metavar="S", help="seed of the first history (default: %(default)s)"
    )
    simulate.add_argument("--minutes", type=float, metavar="M", help="start no new history after this time")
    simulate.add_argument(
        "--nodes", type=int, default=0, metavar="N", help="number of nodes (default: set by the plan)"
    )
    simulate.add_argument(
        "--steps", type=int, default=10_000, metavar="N", help="events before faults stop (default: %(default)s)"
    )
    simulate.add_argument(
        "--plan",
        default="swarm",
        metavar="NAME",
        help="a fault plan, all, or swarm (default: swarm, a random mix for each seed)",
    )
    simulate.add_argument("--jobs", type=int, default=1, metavar="J", help="number of processes (default: %(default)s)")
    simulate.set_defaults(command=_simulate)

    add_credentials_options(commands)
    parser.add_argument("--version", action=_Version, nargs=0, help="the same as `marble version`")
    version = commands.add_parser("version", help="print the versions of marble, pyarrow and Python")
    version.set_defaults(command=_version)
    return parser


def _add_serve(commands: Any) -> None:
    serve = commands.add_parser("serve", help="run one node", description="Run one node until SIGTERM or Ctrl-C.")
    serve.add_argument("--config", type=Path, required=True, metavar="FILE", help="the node's config (TOML)")
    serve.add_argument(
        "--log-level",
        metavar="LEVEL",
        help="debug, info, warning, error or critical (default: the config's, or info)",
    )
    serve.add_argument("--log-json", action="store_true", help="log one JSON object per line")
    serve.add_argument("--exit-with-parent", type=int, metavar="PID", help="exit when the parent process PID exits")
    serve.set_defaults(command=_serve)


# -- demo --------------------------------------------------------------------------------------------------------------


def _demo(options: argparse.Namespace) -> int:
    from marble.client.client import connect
    from marble.commands.demo.display import choose_display
    from marble.commands.demo.scenario import DemoOptions, run_demo
    from marble.commands.demo.source import load_file, load_flights

    if options.rows is not None and options.rows < 1:
        raise UsageError(f"--rows {options.rows}: there must be 1 or more")
    if (options.file is None) != (options.key_columns is None):
        raise UsageError("--file and --key belong together: the key names the rows of the file")
    with signals_raise():
        source = (
            load_flights(options.rows)
            if options.file is None
            else load_file(options.file, options.key_columns.split(","), options.rows)
        )
        chosen = DemoOptions(source, options.nodes, options.batch_rows, options.keep, not options.no_kill)
        return EXIT_OK if run_demo(chosen, choose_display(), connect) else EXIT_FAILED


# -- serve -------------------------------------------------------------------------------------------------------------


def _serve(options: argparse.Namespace) -> int:
    if options.exit_with_parent is not None:
        _die_with_parent(options.exit_with_parent)
    from marble.config import load_config
    from marble.memory import MemoryTrimmer, keep_freed_memory
    from marble.runtime.logs import check_level, initialize_logging
    from marble.runtime.service_manager import notify, notify_reloading
    from marble.server.server import server_from_config

    if options.log_level is not None:
        check_level(options.log_level, "--log-level")
    config = load_config(options.config)
    json_lines = options.log_json or config.log_format == "json"
    initialize_logging(options.log_level or config.log_level, json_lines=json_lines, node=config.id)
    # Before anything large is taken: what was mapped until then glibc gives back as it always does.
    keep_freed_memory()
    trimmer = MemoryTrimmer(time.monotonic, time.process_time)
    server = server_from_config(config)
    # Until the server runs, a signal ends the process at once: that is a crash, and a crash is safe at any moment.
    server.start()

    def reload(number: int, frame: FrameType | None) -> None:
        notify_reloading()
        server.reload()
        notify("READY=1")

    signal.signal(signal.SIGHUP, reload)
    with contextlib.closing(_Signals((signal.SIGTERM, signal.SIGINT))) as signals:
        try:
            print(
                f"marble: node {config.id} listens on {config.listen_endpoint}, data in {config.data_dir}", flush=True
            )
            if server.page_url is not None:
                print(f"marble: its page is {server.page_url}", flush=True)
            notify("READY=1", f"STATUS=node {config.id} listens on {config.listen_endpoint}")
            while not signals.wait(_ALIVE_CHECK_S):
                if not server.is_running():
                    raise InvariantError(f"node {config.id} has stopped by itself: {server.failure}")
                notify("WATCHDOG=1")
                trimmer.look()
        finally:
            notify("STOPPING=1")
            server.stop()
            _Served.orderly = True
    return EXIT_OK


class _Signals:
    """Signals turned into something to wait for.

    The handler writes to a pipe and does nothing else: a lock that it took could be held by what it interrupts.
    """

    def __init__(self, numbers: Sequence[int]) -> None:
        self._read, self._write = os.pipe()
        os.set_blocking(self._write, False)
        self._before: dict[int, Any] = {number: signal.signal(number, self._note) for number in numbers}

    def _note(self, number: int, frame: FrameType | None) -> None:
        # A full pipe has been noted often enough.
        with contextlib.suppress(BlockingIOError):
            os.write(self._write, b"!")

    def wait(self, timeout_s: float) -> bool:
        """Whether a signal has come; waits for one."""
        return bool(select.select([self._read], [], [], timeout_s)[0])

    def close(self) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)
        os.close(self._read)
        os.close(self._write)


def _die_with_parent(parent: int) -> None:
    """Ask Linux to kill this process when its parent ends, in whatever way that happens."""
    library = ctypes.CDLL(None, use_errno=True)
    if library.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
        code = ctypes.get_errno()
        raise OSError(code, f"prctl: {os.strerror(code)}")
    # The parent may have ended before the request was made.
    if os.getppid() != parent:
        raise UsageError(f"--exit-with-parent {parent}: the parent of this process is {os.getppid()}")


# -- log, version ------------------------------------------------------------------------------------------------------


def _log(options: argparse.Namespace) -> int:
    from marble.logstore.scan import RecoveryReport
    from marble.logstore.show import rows
    from marble.runtime.env import SystemFiles

    if not paths.is_directory(options.directory / "log"):
        raise UsageError(f"{options.directory} is not a node's data directory: it has no log")

    def report(found: RecoveryReport) -> None:
        if found.cut_path is not None:
            # Not an error: a crash in the middle of a write looks like this, and a node cuts it off when it starts.
            print(f"torn tail: {found.cut_bytes} bytes of {found.cut_path} from offset {found.cut_offset}")
        if found.lost_durable_bytes:
            print(f"lost: {found.lost_durable_bytes} bytes that had been durable are missing at the end")

    _print_table(rows(SystemFiles(options.directory), report))
    return EXIT_OK


def _print_table(rows: Iterable[Any]) -> None:
    """Print dataclasses, one a line, without holding them all: columns only ever get wider."""
    from rich.cells import cell_len, set_cell_size

    widths: list[int] = []
    for row in rows:
        names = [field.name for field in dataclasses.fields(row)]
        cells = [str(getattr(row, name)) for name in names]
        lines = [cells] if widths else [names, cells]
        widths = list(map(max, widths or map(cell_len, names), map(cell_len, cells), strict=True))
        for line in lines:
            print("  ".join(map(set_cell_size, line, widths, strict=True)).rstrip())


# -- simulate ----------------------------------------------------------------------------------------------------------


def _simulate(options: argparse.Namespace) -> int:
    from marble.commands.simulate import run

    with signals_raise():
        return EXIT_OK if run(options) else EXIT_FAILED


# -- version -----------------------------------------------------------------------------------------------------------


class _Version(argparse.Action):
    """What `marble version` does, and no more."""

    def __call__(self, parser: argparse.ArgumentParser, namespace: argparse.Namespace, *_: object) -> None:
        parser.exit(_version(namespace))


def _version(options: argparse.Namespace) -> int:
    import platform

    from marble.node.status import versions

    known = versions()
    print(f"marble {known['version']}, pyarrow {known['pyarrow_version']}, Python {platform.python_version()}")
    return EXIT_OK


if __name__ == "__main__":
    sys.exit(run())
