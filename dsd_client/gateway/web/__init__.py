"""The web page's server: its static files, the owner's controls, paired devices and the public status page.

Start at `page.py`, which serves `dsd_client/gateway/static/`. `controls.py` and `members.py` have the owner's routes,
`pairing.py` serves phones, and `status_page.py` serves anyone.

No control trusts where a request comes from: each needs a key (`control_access.py`).
"""
