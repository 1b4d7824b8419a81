"""Certificates for the tests with TLS, made when they are needed."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import trustme
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key


class Certificates:
    """Authorities and certificates for 127.0.0.1, as files in a folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.authority, self.strangers = trustme.CA(), trustme.CA()
        self.ca = str(folder / "ca.pem")
        self.strangers_ca = str(folder / "strangers.pem")
        self.authority.cert_pem.write_to_path(self.ca)
        self.strangers.cert_pem.write_to_path(self.strangers_ca)
        self.cert, self.key = self.issue("node", "127.0.0.1")

    def issue(self, name: str, hosts: str, authority: trustme.CA | None = None, **dates: datetime) -> tuple[str, str]:
        issued = (authority or self.authority).issue_cert(*hosts.split(), **dates)
        cert, key = self.folder / f"{name}.pem", self.folder / f"{name}-key.pem"
        issued.private_key_pem.write_to_path(str(key))
        key.chmod(0o600)
        cert.write_bytes(b"".join(blob.bytes() for blob in issued.cert_chain_pems))
        return str(cert), str(key)

    def node_options(self) -> dict[str, str]:
        return {"tls_cert": self.cert, "tls_key": self.key}


def root_pem(authority: trustme.CA, days_left: int) -> bytes:
    """Return a root's certificate for ten years that end in so many days. Its name and key stay the same."""
    original = x509.load_pem_x509_certificate(authority.cert_pem.bytes())
    end = datetime.now(UTC) + timedelta(days=days_left)
    builder = x509.CertificateBuilder(
        issuer_name=original.subject,
        subject_name=original.subject,
        public_key=original.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=end - timedelta(days=3650),
        not_valid_after=end,
        extensions=list(original.extensions),
    )
    key = load_pem_private_key(authority.private_key_pem.bytes(), password=None)
    return builder.sign(key, SHA256()).public_bytes(Encoding.PEM)


def name_issuer_by_serial(cert: str, authority: trustme.CA, issuer_pem: bytes) -> None:
    """Sign the certificate in a file again, so that it names one version of its CA by serial number, as easy-rsa does."""
    original = x509.load_pem_x509_certificate(Path(cert).read_bytes())
    issuer = x509.load_pem_x509_certificate(issuer_pem)
    key_id = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value.digest
    reference = x509.AuthorityKeyIdentifier(key_id, [x509.DirectoryName(issuer.issuer)], issuer.serial_number)
    builder = x509.CertificateBuilder(
        issuer_name=original.issuer,
        subject_name=original.subject,
        public_key=original.public_key(),
        serial_number=original.serial_number,
        not_valid_before=original.not_valid_before_utc,
        not_valid_after=original.not_valid_after_utc,
        extensions=[extension for extension in original.extensions if extension.oid != reference.oid],
    )
    key = load_pem_private_key(authority.private_key_pem.bytes(), password=None)
    signed = builder.add_extension(reference, critical=False).sign(key, SHA256())
    Path(cert).write_bytes(signed.public_bytes(Encoding.PEM))
