"""A certificate authority for tests, which writes valid or expired certificates to files."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path

import trustme

from holdfast_log.runtime.tls import TlsFiles

DAY = timedelta(days=1)


class Authority:
    def __init__(self, directory: Path, name: str = "ca") -> None:
        self._directory = directory
        self._ca = trustme.CA()
        self.file = str(directory / f"{name}.pem")
        self._ca.cert_pem.write_to_path(self.file)

    def files(self, *names: str, begins_in: timedelta = -DAY, ends_in: timedelta = DAY, into: str = "") -> TlsFiles:
        """Issue a certificate for ``names``. With ``into``, replace the files that were written under that name."""
        now = datetime.now(UTC)
        issued = self._ca.issue_cert(*names, not_before=now + begins_in, not_after=now + ends_in)
        stem = self._directory / (into or f"{'-'.join(names)}-{len(list(self._directory.iterdir()))}")
        certificate, key = f"{stem}.crt", f"{stem}.key"
        issued.private_key_pem.write_to_path(key)
        Path(certificate).write_bytes(b"".join(blob.bytes() for blob in issued.cert_chain_pems))
        return TlsFiles(certificate, key, self.file)
