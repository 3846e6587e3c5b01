"""The web page's server: its static files, the text of its attachments, and the public status page.

Start at `page.py`, which serves `dsd_client/gateway/static/`. `status_page.py` serves anyone.
"""
