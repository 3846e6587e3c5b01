"""Finding, checking and loading llama.cpp's shared libraries.

Start at `library.py`, which loads only a supported release. Three files describe those releases: `private_abi.py` has the
private slots and offsets that DSD uses, `layouts.py` each release's public structs, and `release_lock.json` the tag that users
get, with its archives' sizes and checksums. `tests/upstream/__main__.py` says how to adopt another release.
`devices.py` describes the library's compute devices, and selects them by name.
"""
