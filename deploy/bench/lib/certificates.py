"""Certificates for the programs that Fairlead is compared with."""

from pathlib import Path

from deploy.harness.system import run


def issue_certificate(directory: Path, name: str, subject: str, *extensions: str) -> Path:
    """Writes NAME.crt and NAME.key, and returns a file with both. The name "ca" is the issuer of the others."""
    certificate, key = directory / f"{name}.crt", directory / f"{name}.key"
    command: list[str | Path] = ["openssl", "req", "-x509", "-noenc", "-subj", subject]
    command += ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-keyout", key, "-out", certificate]
    if name != "ca":
        command += ["-CA", directory / "ca.crt", "-CAkey", directory / "ca.key"]
        for extension in ("basicConstraints=CA:FALSE", *extensions):
            command += ["-addext", extension]
    run(*command)
    both = directory / f"{name}.pem"
    both.write_text(certificate.read_text() + key.read_text())
    return both
