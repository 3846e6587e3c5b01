"""Attached text files and PDFs: how messages carry them, and the extraction of their text.

Start at `extractor.py`, which the APIs, the web page, the terminal and the SDK all use. `parts.py` finds a file in a message.
`pdf_process.py` reads a PDF in a subprocess, where `pdf_page/` lays out each page.

Only a process with limits reads a PDF, and no URL or path in a request is ever opened.
"""
