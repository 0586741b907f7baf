"""A process logs each replacement of its certificate files."""

import asyncio
from pathlib import Path

from msgspec.structs import replace

from coordinator.tls.certificate_changes import log_certificate_changes
from coordinator.tls.connections import Credentials
from deploy.tls import certificates
from tests.deploy import small
from tests.waiting import until_async


async def test_only_the_replaced_certificate_file_is_logged(tmp_path):
    certificates.create(tmp_path, replace(small.topology(), tls=str(tmp_path)))
    logged = []
    watching = asyncio.create_task(
        log_certificate_changes(Credentials(tmp_path / "a1"), lambda *e: logged.append(e), 0.01)
    )
    await asyncio.sleep(0)
    Path.replace(tmp_path / "a2/certificate.pem", tmp_path / "a1/certificate.pem")
    await until_async(lambda: logged)
    watching.cancel()
    ((kind, message),) = logged
    now, before = message.split("; it was ")
    assert (kind, now.split()[0]) == ("certificate", "certificate.pem")
    assert ("a2" in now, "a1" in before) == (True, True)
    assert "dnQualifier=" in now
    assert "2.5.4." not in message
