"""Certificate files that change, and certificates that only Python's strict checks reject."""

import copy
import os
import shutil
import ssl
import sys
import tempfile
from datetime import UTC, datetime, timedelta

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.rotated_certificates import NEW, OLD, open_signed_by, ping
from trio_extreme import CertificateRefused, ConnectFailed, Settings

URLS = {"grpc": "esdb://127.0.0.1:2113?tlsCaFile={}", "tcp": "eventstores://127.0.0.1:1113?tls_ca_file={}"}


@pytest.fixture(params=URLS.values())
def settings(request, tmp_path, monkeypatch, autojump_clock):
    monkeypatch.chdir(tmp_path)
    OLD.cert_pem.write_to_path("ca.pem")
    return Settings.from_env({"TRIO_EXTREME_URL": request.param.format("ca.pem")}, first_attempts=1)


async def test_a_new_connection_trusts_only_the_new_ca(settings, tmp_path, monkeypatch):
    await ping(settings, open_signed_by(OLD))
    NEW.cert_pem.write_to_path("ca.pem")
    monkeypatch.chdir(tmp_path.parent)
    await ping(settings.replace(page_size=5), open_signed_by(NEW))
    with pytest.raises(CertificateRefused, match=r"check that .*ca\.pem' has the CA of this server"):
        await ping(settings, open_signed_by(OLD))


async def test_an_issuing_ca_is_trusted_without_its_root_and_its_siblings(settings):
    issuer = NEW.create_child_ca()
    issuer.cert_pem.write_to_path("ca.pem")
    restarted = Settings.from_url(URLS["grpc" if settings.grpc else "tcp"].format("ca.pem"), first_attempts=1)
    for each in (settings, restarted):
        await ping(each, open_signed_by(issuer))
        for other in (NEW, NEW.create_child_ca()):
            with pytest.raises(CertificateRefused):
                await ping(each, open_signed_by(other))
        with pytest.raises(CertificateRefused):
            await ping(each.replace(tls_server_name="es.example.test"), open_signed_by(issuer))


async def test_a_deep_copy_is_equal_and_follows_the_file(settings):
    original = settings.replace(gossip_tls=ssl.create_default_context(), endpoint_map={("a", 1): ("b", 2)})
    first, second = copy.deepcopy([original, original])
    assert (first, first is second) == (original, True)
    assert first.endpoint_map is not original.endpoint_map
    await ping(first, open_signed_by(OLD))
    NEW.cert_pem.write_to_path("ca.pem")
    await ping(first, open_signed_by(NEW))


async def test_a_file_that_is_half_written_is_logged_once_and_not_used(settings, tmp_path, caplog):
    (tmp_path / "ca.pem").write_bytes(NEW.cert_pem.bytes()[:100])
    for _ in range(2):
        await ping(settings, open_signed_by(OLD))
    assert caplog.text.count(f"the TLS files {str(tmp_path / 'ca.pem')!r} have changed, but cannot be loaded") == 1
    NEW.cert_pem.write_to_path("ca.pem")
    await ping(settings, open_signed_by(NEW))


async def test_a_renewed_client_certificate_is_used_with_the_same_options(tmp_path, autojump_clock):
    def renew(authority):
        authority.issue_cert("billing").private_key_and_cert_chain_pem.write_to_path(tmp_path / "user.pem")

    renew(OLD)
    url = f"esdb://127.0.0.1:2113?tlsVerifyCert=false&userCertFile={tmp_path / 'user.pem'}"
    settings = Settings.from_url(url, first_attempts=1)
    with pytest.raises(ConnectFailed):
        await ping(settings, open_signed_by(OLD, clients=NEW))
    renew(NEW)
    await ping(settings, open_signed_by(OLD, clients=NEW))


@pytest.mark.parametrize("moment", ["before", "after"])
async def test_a_client_certificate_that_the_program_has_added_outlasts_a_new_ca(settings, moment):
    if moment == "before":
        OLD.issue_cert("billing").configure_cert(settings.tls)
    NEW.cert_pem.write_to_path("ca.pem")
    await ping(settings, open_signed_by(NEW))
    if moment == "after":
        OLD.issue_cert("billing").configure_cert(settings.tls)
    await ping(settings, open_signed_by(NEW, clients=OLD))


async def test_a_ca_that_the_program_has_added_outlasts_a_new_ca(settings):
    (own := trustme.CA()).configure_trust(settings.tls)
    NEW.cert_pem.write_to_path("ca.pem")
    for authority in own, NEW:
        await ping(settings, open_signed_by(authority))


async def test_the_programs_ciphers_outlast_a_new_ca(settings):
    settings.tls.maximum_version = ssl.TLSVersion.TLSv1_2
    settings.tls.set_ciphers("aRSA")
    NEW.cert_pem.write_to_path("ca.pem")
    with pytest.raises(ConnectFailed):
        await ping(settings, open_signed_by(NEW))


@pytest.mark.parametrize("added", ["ca", "certificate"])
async def test_a_renewed_client_certificate_replaces_only_that_of_its_file(tmp_path, autojump_clock, added):
    path = tmp_path / "user.pem"
    OLD.issue_cert("billing").private_key_and_cert_chain_pem.write_to_path(path)
    settings = Settings.from_url(f"esdb://127.0.0.1:2113?tlsVerifyCert=false&userCertFile={path}", first_attempts=1)
    OLD.configure_trust(settings.tls) if added == "ca" else OLD.issue_cert("own").configure_cert(settings.tls)
    renewed = NEW.issue_cert("billing")
    # Half of a renewal: the new certificate with a key that does not match.
    path.write_bytes(OLD.issue_cert("other").private_key_pem.bytes() + renewed.cert_chain_pems[0].bytes())
    await ping(settings, open_signed_by(OLD, clients=OLD))
    renewed.private_key_and_cert_chain_pem.write_to_path(path)
    await ping(settings, open_signed_by(OLD, clients=NEW if added == "ca" else OLD))


@pytest.mark.parametrize("added", ["ciphers", "ca", "certificate", "the same file"])
async def test_a_context_that_the_program_has_changed_trusts_the_new_ca_and_the_old_one(settings, added):
    if added == "ciphers":
        settings.tls.set_ciphers("ECDHE+AESGCM")
    elif added == "ca":
        with trustme.CA().cert_pem.tempfile() as path:
            settings.tls.load_verify_locations(path)
    elif added == "certificate":
        OLD.issue_cert("billing").configure_cert(settings.tls)
    else:
        settings.tls.load_verify_locations("ca.pem")
    NEW.cert_pem.write_to_path("ca.pem")
    for authority in NEW, OLD:
        await ping(settings, open_signed_by(authority))


async def test_a_call_that_has_failed_changes_nothing(settings):
    with pytest.raises(FileNotFoundError):
        settings.tls.load_verify_locations("missing.pem")
    NEW.cert_pem.write_to_path("ca.pem")
    with pytest.raises(CertificateRefused):
        await ping(settings, open_signed_by(OLD))


@pytest.mark.parametrize("own", [False, True])
async def test_a_client_certificate_can_be_renewed_with_another_type_of_key(tmp_path, autojump_clock, own):
    path = tmp_path / "user.pem"
    OLD.issue_cert("billing").private_key_and_cert_chain_pem.write_to_path(path)
    settings = Settings.from_url(f"esdb://127.0.0.1:2113?tlsVerifyCert=false&userCertFile={path}", first_attempts=1)
    renewed = NEW.issue_cert("billing", key_type=trustme.KeyType.ECDSA if own else trustme.KeyType.RSA)
    if own:
        OLD.issue_cert("own", key_type=trustme.KeyType.RSA).configure_cert(settings.tls)
    renewed.private_key_and_cert_chain_pem.write_to_path(path)
    await ping(settings, open_signed_by(OLD, clients=OLD if own else NEW))


def write_secret(folder, authority):
    """Write the three files of a Kubernetes TLS secret, and return a URL that names them."""
    issued = authority.issue_cert("billing")
    folder.mkdir(exist_ok=True)
    authority.cert_pem.write_to_path(folder / "ca.crt")
    issued.cert_chain_pems[0].write_to_path(folder / "tls.crt")
    issued.private_key_pem.write_to_path(folder / "tls.key")
    return f"esdb://127.0.0.1:2113?tlsCaFile={folder}/ca.crt&userCertFile={folder}/tls.crt&userKeyFile={folder}/tls.key"


async def test_a_ca_that_is_renewed_before_the_key_is_loaded_with_the_key(tmp_path, autojump_clock, caplog):
    settings = Settings.from_url(write_secret(tmp_path, OLD), first_attempts=1)
    settings.tls.set_ciphers("ECDHE+AESGCM")
    write_secret(tmp_path / "next", NEW)
    for name in "ca.crt", "tls.crt":
        shutil.copy(tmp_path / "next" / name, tmp_path)
    await ping(settings, open_signed_by(OLD, clients=OLD))
    assert "have changed, but cannot be loaded" in caplog.text
    shutil.copy(tmp_path / "next/tls.key", tmp_path)
    await ping(settings, open_signed_by(NEW, clients=NEW))


async def test_a_certificate_of_the_programs_own_stays_and_lets_the_ca_be_renewed(tmp_path, autojump_clock):
    settings = Settings.from_url(write_secret(tmp_path, OLD), first_attempts=1)
    (own := trustme.CA()).issue_cert("own").configure_cert(settings.tls)
    write_secret(tmp_path, NEW)
    await ping(settings, open_signed_by(NEW, clients=own))


async def test_the_certificate_of_the_url_is_renewed_once_the_program_has_loaded_it_again(tmp_path, autojump_clock):
    settings = Settings.from_url(write_secret(tmp_path, OLD), first_attempts=1)
    OLD.issue_cert("own").configure_cert(settings.tls)
    settings.tls.load_cert_chain(tmp_path / "tls.crt", tmp_path / "tls.key")
    write_secret(tmp_path, NEW)
    await ping(settings, open_signed_by(NEW, clients=NEW))


@pytest.fixture
def loads(monkeypatch):
    """The contexts into which a client certificate is loaded, and those into which a CA is."""

    def spy(name):
        def load(context, *arguments, **options):
            found[name].append(context)
            original(context, *arguments, **options)

        original = getattr(ssl.SSLContext, name)
        monkeypatch.setattr(ssl.SSLContext, name, load)

    found = {"load_cert_chain": [], "load_verify_locations": []}
    for name in found:
        spy(name)
    return found.values()


@pytest.mark.parametrize("spelling", [str, os.fsencode, os.path.realpath])
async def test_a_renewal_repeats_no_call_of_a_timer_that_loads_the_same_files(
    tmp_path, autojump_clock, loads, spelling
):
    settings = Settings.from_url(write_secret(tmp_path, OLD), first_attempts=1)
    for _ in range(30):
        settings.tls.load_cert_chain(certfile=spelling(tmp_path / "tls.crt"), keyfile=tmp_path / "tls.key")
    write_secret(tmp_path, NEW)
    certificates, _ = loads
    certificates.clear()
    for _ in range(3):
        await ping(settings, open_signed_by(NEW, clients=NEW))
        settings.tls.set_ciphers("ECDHE+AESGCM")
    assert [context is settings.tls for context in certificates if context.check_hostname] == [False, True]


async def test_only_the_files_that_have_changed_are_loaded_into_the_programs_context(tmp_path, autojump_clock, loads):
    settings = Settings.from_url(write_secret(tmp_path, OLD), first_attempts=1)
    settings.tls.set_ciphers("ECDHE+AESGCM")
    NEW.cert_pem.write_to_path(tmp_path / "ca.crt")
    await ping(settings, open_signed_by(NEW, clients=OLD))
    assert [contexts.count(settings.tls) for contexts in loads] == [1, 2]
    write_secret(tmp_path, NEW)
    await ping(settings, open_signed_by(NEW, clients=NEW))
    assert [contexts.count(settings.tls) for contexts in loads] == [2, 2]


async def test_a_renewal_needs_neither_the_programs_files_nor_a_temporary_directory(settings, tmp_path, monkeypatch):
    own = trustme.CA()
    own.cert_pem.write_to_path("company.pem")
    OLD.issue_cert("billing").private_key_and_cert_chain_pem.write_to_path("own.pem")
    settings.tls.load_verify_locations("company.pem")
    settings.tls.load_cert_chain("own.pem")
    for name in "company.pem", "own.pem":
        (tmp_path / name).unlink()
    NEW.cert_pem.write_to_path("ca.pem")
    for authority in NEW, own:
        opening = open_signed_by(authority, clients=OLD)
        with monkeypatch.context() as patch:
            patch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
            await ping(settings, opening)


async def test_an_option_that_is_set_after_a_renewal_is_used(settings):
    NEW.cert_pem.write_to_path("ca.pem")
    await ping(settings, open_signed_by(NEW))
    settings.tls.check_hostname = False
    settings.tls.verify_mode = ssl.CERT_NONE
    await ping(settings, open_signed_by(OLD))


async def test_a_renewal_does_not_ask_for_a_password_again(settings):
    own = OLD.issue_cert("billing")
    key = serialization.load_pem_private_key(own.private_key_pem.bytes(), None)
    encryption = serialization.BestAvailableEncryption(b"secret")
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption)
    trustme.Blob(pem).write_to_path("own.key")
    own.cert_chain_pems[0].write_to_path("own.pem")
    settings.tls.load_cert_chain("own.pem", "own.key", ["secret"].pop)
    NEW.cert_pem.write_to_path("ca.pem")
    await ping(settings, open_signed_by(NEW, clients=OLD))


@pytest.mark.skipif(sys.platform != "linux", reason="it needs a path for a pipe")
async def test_a_renewal_is_used_if_the_program_has_loaded_a_pipe(settings):
    reading, writing = os.pipe()
    os.write(writing, trustme.CA().cert_pem.bytes())
    os.close(writing)
    settings.tls.load_verify_locations(f"/dev/fd/{reading}")
    os.close(reading)
    NEW.cert_pem.write_to_path("ca.pem")
    await ping(settings, open_signed_by(NEW))


@pytest.mark.skipif(sys.platform != "linux", reason="it needs a path for a pipe")
async def test_a_pipe_in_the_url_is_read_only_once(autojump_clock, caplog):
    reading, writing = os.pipe()
    os.write(writing, OLD.cert_pem.bytes())
    os.close(writing)
    settings = Settings.from_url(f"esdb://127.0.0.1:2113?tlsCaFile=/dev/fd/{reading}")
    os.close(reading)
    await ping(settings, open_signed_by(OLD))
    assert caplog.text == ""


def make_plain_ca():
    """Return a CA without the extension keyUsage, like that of `openssl req -x509`."""
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=plain")
    now, day = datetime.now(UTC), timedelta(days=1)
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return trustme.CA.from_pem(certificate.public_bytes(pem), secret)


async def test_the_error_for_a_ca_that_python_3_13_rejects_names_the_cause_and_the_remedy(tmp_path, autojump_clock):
    authority = make_plain_ca()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    settings = Settings.from_url(f"esdb://127.0.0.1:2113?tlsCaFile={tmp_path / 'ca.pem'}")
    settings.tls.verify_flags |= ssl.VERIFY_X509_STRICT
    with pytest.raises(CertificateRefused, match=r"key usage.*-addext keyUsage=.*VERIFY_X509_STRICT") as refused:
        await ping(settings, open_signed_by(authority))
    assert "tlsCaFile" not in str(refused.value)
    settings.tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
    await ping(settings, open_signed_by(authority))
