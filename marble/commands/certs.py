"""The commands ``marble certs`` and ``marble token``: a CA, certificates, and tokens for clients. ``marble init`` builds on both.

Rule 1: nothing that exists is overwritten; keys, the secret and tokens are readable by their owner only, from their first byte on.
Rule 2: a node's certificate may serve and call, a client's may only call: who has one of those cannot pose as a node to others.
"""

from __future__ import annotations

import argparse
import base64
import contextlib
import datetime
import fcntl
import hashlib
import ipaddress
import os
import secrets
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from marble.config import parse_endpoint
from marble.errors import UsageError
from marble.runtime import paths
from marble.transport.security.tokens import Access, parse_tokens

DAYS: Final = 365
DAYS_MAX: Final = 3650
CA_DAYS: Final = 3650
BACKDATED: Final = datetime.timedelta(minutes=5)
"""Clocks of other machines may be a little behind."""

SECRET_BYTES: Final = 32
TOKEN_BYTES: Final = 32

PUBLIC: Final = 0o644
PRIVATE: Final = 0o600

NewFiles = dict[Path, tuple[bytes, int]]
"""The content and mode of files that are to be created."""


def make_authority(name: str, *, days: int = CA_DAYS) -> tuple[bytes, bytes]:
    """A new CA called `name`: its certificate and its key, PEM."""
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    try:
        subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    except ValueError:
        raise UsageError(f"--name {name!r}: the name of a CA has 1 to 64 bytes of UTF-8") from None
    builder = (
        _builder(subject, subject, key.public_key(), days)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs=True), critical=True)
    )
    return _pems(builder, key, key)


def issue(
    authority: tuple[bytes, bytes], names: Sequence[str], *, serves: bool, days: int = DAYS, begins_days: int = 0
) -> tuple[bytes, bytes]:
    """A certificate that `authority` signs, and its key, PEM.

    Parameters
    ----------
    authority
        What `make_authority` gave.
    names
        Host names and IP addresses, or names of a client; the first is the one that ``peer_names`` and ``[certificates]`` mean.
    serves
        Whether its holder is a node, which others connect to.
    days, begins_days
        For how long, and from when on, from now.

    Raises
    ------
    UsageError
        If `authority` is none.
    """
    from cryptography import x509
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import ExtendedKeyUsageOID

    try:
        signer: Any = x509.load_pem_x509_certificate(authority[0])
        signing: Any = serialization.load_pem_private_key(authority[1], None)
    except (ValueError, TypeError) as error:
        raise UsageError(f"the CA's certificate and key cannot be read: {error}") from None
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, names[0][:64])])
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH] + ([ExtendedKeyUsageOID.SERVER_AUTH] if serves else [])
    builder = (
        _builder(subject, signer.subject, key.public_key(), days, begins_days)
        .add_extension(x509.SubjectAlternativeName([_alternative(name) for name in names]), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
    )
    return _pems(builder, key, signing)


def _builder(subject: Any, issuer: Any, public: Any, days: int, begins_days: int = 0) -> Any:
    from cryptography import x509

    begins = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=begins_days)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(begins - BACKDATED)
        .not_valid_after(begins + datetime.timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
    )


def _key_usage(*, signs: bool) -> Any:
    from cryptography import x509

    off = (
        "content_commitment",
        "key_encipherment",
        "data_encipherment",
        "key_agreement",
        "encipher_only",
        "decipher_only",
    )
    return x509.KeyUsage(digital_signature=True, key_cert_sign=signs, crl_sign=signs, **dict.fromkeys(off, False))


def _alternative(name: str) -> Any:
    from cryptography import x509

    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def _pems(builder: Any, key: Any, signing: Any) -> tuple[bytes, bytes]:
    from cryptography.hazmat.primitives import hashes, serialization

    certificate = builder.sign(signing, hashes.SHA256())
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return certificate.public_bytes(serialization.Encoding.PEM), private


# -- commands ----------------------------------------------------------------------------------------------------------


def add_certs_commands(commands: Any) -> None:
    """Add the two to `commands`."""
    certs = commands.add_parser(
        "certs",
        help="create a CA and certificates",
        description="Create NAME.pem and NAME.key in DIR for each --node and --client. Also create ca.pem, ca.key and "
        "cluster.secret if they are missing. Existing files are never overwritten.",
    )
    certs.add_argument(
        "directory", type=Path, metavar="DIR", help="the output directory, which may already contain a CA"
    )
    certs.add_argument(
        "--node",
        action="append",
        default=[],
        metavar="HOST[,HOST]",
        help="issue a node certificate for these host names and addresses",
    )
    certs.add_argument("--client", action="append", default=[], metavar="NAME", help="issue a client certificate")
    certs.add_argument(
        "--days", type=int, default=DAYS, metavar="N", help="how long the certificates are valid (default: %(default)s)"
    )
    certs.add_argument("--name", default="marble CA", help="name of a new CA (default: %(default)s)")
    certs.set_defaults(command=_certs)
    token = commands.add_parser(
        "token",
        help="create a bearer token for a client",
        description="Create a token, print it, and add its SHA-256 to a tokens file. The token itself is not stored.",
    )
    token.add_argument("file", type=Path, metavar="FILE", help="the nodes' tokens file; created if missing")
    token.add_argument("name", metavar="NAME", help="the client's name, used in logs")
    token.add_argument("--access", choices=[each.name.lower() for each in Access], required=True)
    token.add_argument(
        "--table", action="append", metavar="PATTERN", help="tables that the token can access (default: all)"
    )
    token.add_argument("--days", type=int, metavar="N", help="how long the token is valid (default: no expiry)")
    token.set_defaults(command=_token)


def _certs(options: argparse.Namespace) -> int:
    wanted = [(_hosts(text), True) for text in options.node] + [([_plain(name)], False) for name in options.client]
    write_new(certificate_files(options.directory, wanted, options.days, options.name))
    for names, serves in wanted:
        kind = "node" if serves else "client"
        print(f"{options.directory / names[0]}.pem: {kind} {', '.join(names)}, {options.days} days")
    return 0


def certificate_files(directory: Path, wanted: Sequence[tuple[list[str], bool]], days: int, ca_name: str) -> NewFiles:
    """A certificate and a key for each of `wanted` (its names, and whether it is a node); a CA and a secret if `directory` has none."""
    _check_days(days)
    files: NewFiles = {}
    ca, ca_key, secret = directory / "ca.pem", directory / "ca.key", directory / "cluster.secret"
    if paths.exists(ca) != paths.exists(ca_key):
        raise UsageError(f"{directory} has one of ca.pem and ca.key: a CA needs both")
    if paths.exists(ca):
        authority = ca.read_bytes(), ca_key.read_bytes()
    else:
        authority = make_authority(ca_name)
        files |= {ca: (authority[0], PUBLIC), ca_key: (authority[1], PRIVATE)}
    if not paths.exists(secret):
        files[secret] = base64.b64encode(secrets.token_bytes(SECRET_BYTES)) + b"\n", PRIVATE
    for names, serves in wanted:
        path = directory / f"{names[0]}.pem"
        if path == ca or path in files:
            raise UsageError(
                f"{path.name} would be the file of two certificates (ca.pem is the CA's): choose another name"
            )
        certificate, key = issue(authority, names, serves=serves, days=days)
        files |= {path: (certificate, PUBLIC), path.with_suffix(".key"): (key, PRIVATE)}
    return files


def _check_days(days: int) -> None:
    if not 1 <= days <= DAYS_MAX:
        raise UsageError(f"--days {days}: it must be 1 to {DAYS_MAX}")


def _hosts(text: str) -> list[str]:
    names = [name.strip().strip("[]") for name in text.split(",")]
    for name in names:
        parse_endpoint(f"[{name}]:1" if ":" in name else f"{name}:1", what="--node")
    return names


def _plain(name: str) -> str:
    parse_endpoint(f"{name}:1", what="--client")
    return name


def write_new(files: NewFiles) -> None:
    """Create all of `files`, or none. Raises UsageError if one exists."""
    for path in files:
        if paths.exists(path):
            raise UsageError(f"{path} exists: delete it first, if it is to be replaced")
    with contextlib.ExitStack() as undo:
        for path, (data, mode) in files.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
                undo.callback(path.unlink)
                file.write(data)
        undo.pop_all()


def new_token(name: str, access: Access, tables: Sequence[str] = (), days: int | None = None) -> tuple[str, str]:
    """A new token, and its entry for a tokens file."""
    token = secrets.token_urlsafe(TOKEN_BYTES)
    lines = [f"[tokens.{name}]" if name.isalnum() else f'[tokens."{name}"]']
    lines.append(f'sha256 = "{hashlib.sha256(token.encode()).hexdigest()}"')
    lines.append(f'access = "{access.name.lower()}"')
    if tables:
        lines.append("tables = [" + ", ".join(_quoted(each) for each in tables) + "]")
    if days is not None:
        _check_days(days)
        ends = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=days)
        lines.append(f"expires = {ends:%Y-%m-%dT%H:%M:%SZ}")
    entry = "\n".join(lines) + "\n"
    parse_tokens(entry)
    return token, entry


def _token(options: argparse.Namespace) -> int:
    path: Path = options.file
    token, entry = new_token(options.name, Access[options.access.upper()], options.table or (), options.days)
    # Appending keeps the file's owner, mode and links, so the node can still read it.
    with open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, PRIVATE), "r+b", buffering=0) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        before = file.readall()
        added = (b"\n" if before else b"") + entry.encode()
        try:
            text = before.decode("utf-8-sig")
        except UnicodeDecodeError:
            raise UsageError(f"{path}: not a UTF-8 text file: name a file of tokens, or a new one") from None
        heading = entry.partition("\n")[0]
        if f"\n{heading}" in f"\n{text}":
            raise UsageError(
                f"{path} has a token of {options.name!r} already. To replace it, add one under another name, move the client, and remove "
                f"{heading}"
            )
        parse_tokens(text + added.decode())  # Write nothing that the nodes would refuse.
        try:
            while added:
                added = added[file.write(added) :]
            os.fsync(file.fileno())
        except OSError:
            file.truncate(len(before))
            raise
    print(token)
    return 0


def _quoted(text: str) -> str:
    if not text.isprintable() or '"' in text or "\\" in text:
        raise UsageError(f"--table {text!r} is not the pattern of a name")
    return f'"{text}"'


# -- what other commands bring ------------------------------------------------------------------------------------------

_PAPERS: Final = (
    ("--token-file", "token_file", "MARBLE_TOKEN_FILE", "a file with your token"),
    ("--ca", "ca", "MARBLE_CA", "certificates to trust (PEM)"),
    ("--cert", "cert", "MARBLE_CERT", "your own certificate (PEM)"),
    ("--key", "key", "MARBLE_KEY", "your certificate's private key"),
)


def add_credentials_options(commands: Any) -> None:
    """Add the options that say who calls to each of `commands` that calls a cluster."""
    for parser in commands.choices.values():
        known = {action.dest for action in parser._actions}
        if known & {"url", "source", "backup"}:
            for option, destination, variable, what in _PAPERS:
                # What a command means by an option of its own, it means: the environment still says the other.
                if destination not in known and option not in parser._option_string_actions:
                    parser.add_argument(option, type=Path, metavar="FILE", help=f"{what}; or {variable}")


@contextlib.contextmanager
def credentials(options: argparse.Namespace) -> Iterator[None]:
    """Let `marble.transport.security.credentials` find what the options name, and options what the environment names.

    What the options name is in the process's environment for as long as the command runs, and no longer: who calls
    `marble.commands.cli.main` from a program of their own finds it as it was.
    """
    before: dict[str, str | None] = {}
    for _, destination, variable, _ in _PAPERS:
        given = getattr(options, destination, None)
        if isinstance(given, Path):
            before[variable] = os.environ.get(variable)
            os.environ[variable] = str(given)
        elif given is None and hasattr(options, destination) and os.environ.get(variable):
            setattr(options, destination, Path(os.environ[variable]))
    try:
        yield
    finally:
        for variable, value in before.items():
            if value is None:
                os.environ.pop(variable, None)
            else:
                os.environ[variable] = value
