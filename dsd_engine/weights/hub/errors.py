"""Failures of the Hugging Face hub: which to retry and when, and how to report them."""

import contextlib
import logging
import re
import time
from collections.abc import Iterator
from pathlib import Path

from huggingface_hub import constants, errors, get_token

from dsd_core.errors import ErrorText, ModelNotFound, ModelUnavailable, StorageFull
from dsd_core.system.proxies import without_credentials
from dsd_core.system.storage_errors import OTHER_HOME, broken_link, cannot_store
from dsd_engine.weights.hub.http import NetworkError, Obstacle, causes, httpx
from dsd_engine.weights.hub.repository import one_line
from dsd_engine.weights.hub.suggestions import known_models, suggest_name

log = logging.getLogger(__name__)

TEMPORARY = frozenset({408, 425, 429, 500, 502, 503, 504})
"""HTTP statuses after which the same request may succeed later."""
PAUSES = (0.5, 1.0, 2.0, 4.0, 8.0)
"""Seconds to wait after each consecutive failure."""
MAX_PAUSE_SECONDS = 600
"""The longest wait that the hub may ask for. Its rate limits reset every five minutes."""
MAX_REASON_CHARACTERS = 300
RENEW_TOKEN = "set a new HF_TOKEN or run `hf auth login`, or remove the token for a public model"


def is_temporary(error: Exception) -> bool:
    """Return whether the hub is overloaded or unreachable, so that a retry may succeed."""
    if isinstance(error, errors.HfHubHTTPError):
        return error.response.status_code in TEMPORARY or error.response.status_code >= 500
    return isinstance(error, (NetworkError, ConnectionError, TimeoutError, RuntimeError))


def wait_or_raise(error: Exception, failures: int) -> None:
    """Sleep until a failed request may be retried, or raise `error`. `failures` counts the earlier failures in a row."""
    requested = _requested_pause(error)
    if not is_temporary(error) or failures >= len(PAUSES) or requested > MAX_PAUSE_SECONDS:
        raise error
    if requested:
        log.info("the hub is busy; retrying in %d s, as it asks", requested)
    time.sleep(requested + PAUSES[failures])


def _requested_pause(error: Exception) -> int:
    """Return the seconds that the `RateLimit` or `Retry-After` header asks to wait, or 0."""
    if not isinstance(error, errors.HfHubHTTPError):
        return 0
    response = error.response
    # Other responses carry `RateLimit` too, where it only says when the quota renews.
    limit = response.headers.get("ratelimit", "") if response.status_code == 429 else ""
    match = re.search(r";\s*t\s*=\s*(\d{1,9})", limit) or re.fullmatch(r"(\d{1,9})", response.headers.get("retry-after", ""))
    return int(match[1]) if match else 0


def reason_of(error: Exception) -> str:
    """Return why a request has failed, in one line without secrets."""
    return _obstacle(error) or _refusal(error) or _printable(one_line(error))


def _obstacle(error: Exception | None) -> ErrorText | None:
    return next((each.args[0] for each in causes(error) if isinstance(each, Obstacle)), None)


def _refusal(error: Exception) -> ErrorText | None:
    """Explain a failure that is due to the token or its rights, or return None for any other."""
    for each in causes(error):
        if isinstance(each, (UnicodeEncodeError, httpx.LocalProtocolError)) and not re.fullmatch("[!-~]*", get_token() or ""):
            return ErrorText("the token for the hub has a character that no token has", RENEW_TOKEN)
        if type(each) is errors.HfHubHTTPError and (status := each.response.status_code) in (401, 403):
            said = _printable(f"{status} {each.server_message or ''}")
            if not get_token():
                return ErrorText(f"the hub refuses access ({said})", "set HF_TOKEN")
            rights = "give HF_TOKEN the right to read this repository, in the hub's settings"
            return ErrorText(f"the hub refuses the token ({said})", RENEW_TOKEN if status == 401 else rights)
    return None


def _printable(text: str) -> str:
    """Return a server's or library's words without the token, which a mirror may echo, and without passwords."""
    text = text.replace(token, "(a token)") if (token := get_token()) else text
    return " ".join(without_credentials(text).split())[:MAX_REASON_CHARACTERS]


def not_cached(repository_id: str, error: Exception | None = None) -> ModelNotFound:
    """Build the error for a model that the cache lacks while the hub is unreachable."""
    if obstacle := _obstacle(error):
        return ModelUnavailable(f"{repository_id} is not in the local cache and {obstacle.cause}", *obstacle.remedies)
    if error and (refusal := _refusal(error)):
        return ModelNotFound(f"{repository_id} cannot be downloaded: {refusal.cause}", *refusal.remedies)
    known = known_models(repository_id)
    remedies = ["go online once to fetch it"]
    if repository_id not in known:
        remedies.append(suggest_name(repository_id, known, "check the name"))
    kind = ModelNotFound if constants.HF_HUB_OFFLINE else ModelUnavailable
    if link := broken_link(Path(constants.HF_HUB_CACHE)):
        return kind(f"{repository_id} is not in the local cache ({link})", "connect its drive", OTHER_HOME)
    return kind(f"{repository_id} is not in the local cache and the hub cannot be reached", *remedies)


def _is_about_cache(error: OSError) -> bool:
    """Return whether the disk has failed, and not the network: at a file of the hub's cache, or at a folder above it."""
    if not isinstance(error.filename, str | Path):
        return False
    path, cache = Path(error.filename), Path(constants.HF_HUB_CACHE)
    return path.is_relative_to(cache) or cache.is_relative_to(path)


@contextlib.contextmanager
def hub_errors(repository_id: str, file: str) -> Iterator[None]:
    """Turn the hub's errors into one-line ones: ModelNotFound, ModelUnavailable if a retry may succeed, or StorageFull."""
    try:
        yield
    except (errors.LocalEntryNotFoundError, errors.OfflineModeIsEnabled) as error:
        raise not_cached(repository_id, error) from error
    except errors.EntryNotFoundError as error:
        raise ModelNotFound(f"{repository_id} lacks a file of a model ({reason_of(error)})", "choose another") from error
    except errors.GatedRepoError as error:
        raise ModelNotFound(f"{repository_id} is gated", "accept its terms on the hub and set HF_TOKEN") from error
    except (errors.RepositoryNotFoundError, errors.RevisionNotFoundError, errors.HFValidationError) as error:
        otherwise = "check the id and revision, and HF_TOKEN if it is private"
        what_to_do = suggest_name(repository_id, known_models(repository_id), otherwise)
        raise ModelNotFound(f"the hub has no model {repository_id}", what_to_do) from error
    except (OSError, RuntimeError, NetworkError, UnicodeEncodeError) as error:
        if isinstance(error, OSError) and error.errno in StorageFull.NUMBERS:
            raise StorageFull(
                f"no space for {file} of {repository_id} in {constants.HF_HUB_CACHE} ({error.strerror})",
                "free disk space there, or set HF_HOME to a directory with more",
            ) from error
        if isinstance(error, OSError) and _is_about_cache(error):
            raise cannot_store(f"{file} of {repository_id}", Path(constants.HF_HUB_CACHE), error, OTHER_HOME) from error
        if _obstacle(error) or _refusal(error):
            raise not_cached(repository_id, error) from error
        raise (ModelUnavailable if is_temporary(error) else ModelNotFound)(
            f"the hub did not answer for {repository_id} ({reason_of(error)})", "try again, or name a local directory"
        ) from error
