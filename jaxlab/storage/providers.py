"""Endpoints and credentials, as botocore and google-auth resolve them.

A provider is a function that returns obstore's current settings for a bucket. Each call
renews credentials that are about to expire.
"""

import contextlib
import os
import re
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from jaxlab.errors import ConfigError

Provider = Callable[[], dict[str, Any]]
_GCS_SCOPE = "https://www.googleapis.com/auth/cloud-platform"


class CredentialsError(Exception):
    """There are no credentials, or they could not be renewed."""


def open_provider(scheme: str, bucket: str) -> Provider:
    """Reads the environment and the configuration files anew."""
    return _open_s3(bucket) if scheme == "s3" else _open_gcs()


def _open_s3(bucket: str) -> Provider:
    import botocore.session

    with _translate_aws_errors():
        session = botocore.session.Session()
        if region := os.environ.get("AWS_REGION"):  # as in the AWS CLI
            session.set_config_variable("region", region)
        location = _locate_s3(session, bucket)
        if _is_set("AWS_SKIP_SIGNATURE"):
            return lambda: location | {"skip_signature": True}
        credentials = session.get_credentials()
    if credentials is None:
        raise CredentialsError("none were found")

    def read() -> dict[str, Any]:
        with _translate_aws_errors():
            keys = credentials.get_frozen_credentials()
        pair = {"access_key_id": keys.access_key, "secret_access_key": keys.secret_key}
        return location | pair | ({"session_token": keys.token} if keys.token else {})

    return read


def _locate_s3(session: Any, bucket: str) -> dict[str, Any]:
    """Returns the region, and the URL to which botocore would append a key."""
    import botocore.config

    env = os.environ
    has_url = env.get("AWS_ENDPOINT_URL_S3") or env.get("AWS_ENDPOINT_URL")
    region = session.get_config_variable("region") or "us-east-1"
    try:
        client = session.create_client(
            "s3",
            region,
            endpoint_url=None if has_url else env.get("AWS_ENDPOINT") or None,
            config=botocore.config.Config(signature_version=botocore.UNSIGNED),
        )
        if not re.match("https?://", url := client.meta.endpoint_url):
            raise ValueError(f"Invalid endpoint: {url}")
    except ValueError as error:
        raise ConfigError(
            f"{error}; AWS_ENDPOINT_URL must look like https://HOST, and AWS_REGION "
            "like us-east-1"
        ) from None

    # With this variable of obstore's, a custom endpoint already names the bucket.
    is_complete = _is_set("AWS_VIRTUAL_HOSTED_STYLE_REQUEST") and not re.match(
        r"https://s3[.-].*amazonaws\.com", url
    )
    if bucket and not is_complete:
        # The style is already resolved; with another here, the URL lacks the region.
        client.meta.config.s3 = {"addressing_style": "virtual"}
        url = client.generate_presigned_url("head_bucket", {"Bucket": bucket})
    location = {"endpoint": url.rstrip("/"), "region": region}
    if url.startswith("https") and (bundle := session.get_config_variable("ca_bundle")):
        try:
            location["root_certificate"] = Path(bundle).expanduser().read_bytes()
        except OSError as error:
            raise ConfigError(
                f"AWS_CA_BUNDLE is {bundle}: {error.strerror}; name a PEM file"
            ) from None
    return location


@contextlib.contextmanager
def _translate_aws_errors() -> Iterator[None]:
    from botocore import exceptions

    try:
        yield
    except exceptions.ProfileNotFound as error:
        name = error.kwargs["profile"]
        raise ConfigError(
            f"AWS_PROFILE is {name!r}, but ~/.aws has no such profile"
        ) from None
    except exceptions.ConfigParseError as error:
        raise ConfigError(
            f"{error.kwargs['path']} is not a valid INI file; fix it, and save it as "
            "UTF-8 without a byte order mark"
        ) from None
    except (
        exceptions.BotoCoreError,
        exceptions.ClientError,
        OSError,  # a missing `credential_process`
        ValueError,  # its invalid output
        RuntimeError,  # renewed keys that have already expired
    ) as error:
        raise CredentialsError(error) from None


def _open_gcs() -> Provider:
    if emulator := os.environ.get("STORAGE_EMULATOR_HOST"):
        url = emulator if "://" in emulator else f"http://{emulator}"
        # With `skip_signature`, a put would still request a token.
        return lambda: {"base_url": url.rstrip("/"), "bearer_token": "emulator"}
    if _is_set("GOOGLE_SKIP_SIGNATURE"):
        return lambda: {"skip_signature": True}
    import google.auth
    from google.auth.exceptions import GoogleAuthError
    from google.auth.transport.requests import Request

    credentials: Any = None
    mutex = threading.Lock()

    def read() -> dict[str, Any]:
        nonlocal credentials
        try:
            with mutex:
                credentials = credentials or google.auth.default([_GCS_SCOPE])[0]
                if not credentials.valid:
                    credentials.refresh(Request())
                return {"bearer_token": credentials.token}
        except (GoogleAuthError, OSError) as error:
            raise CredentialsError(error) from None

    return read


def _is_set(variable: str) -> bool:
    return os.environ.get(variable, "").lower() in ("1", "true", "on", "yes", "y")
