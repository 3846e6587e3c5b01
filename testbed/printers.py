"""Prints HTML files to PDFs with Chromium and LibreOffice. `python -m testbed.printers FOLDER` prints each in that folder."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

PROGRAMS = {"chromium": shutil.which("chromium") or shutil.which("google-chrome"), "libreoffice": shutil.which("soffice")}
TIMEOUT_SECONDS = 120
LIBREOFFICE_OPTIONS = {"ExportFormFields": {"type": "boolean", "value": "true"}}


def printed(source: Path, writer: str) -> bytes:
    """Return the PDF that one of `PROGRAMS` makes of an HTML file."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        profile, output = Path(folder, "profile"), Path(folder, f"{source.stem}.pdf")
        if writer == "chromium":
            arguments = ["--disable-gpu", "--disable-background-networking", f"--user-data-dir={profile}"]
            if os.geteuid() == 0:  # Its sandbox refuses to run as root.
                arguments.append("--no-sandbox")
            arguments += ["--no-pdf-header-footer", f"--print-to-pdf={output}"]
        else:
            arguments = [f"-env:UserInstallation={profile.as_uri()}", "--infilter=HTML (StarWriter)"]
            arguments += ["--convert-to", f"pdf:writer_pdf_Export:{json.dumps(LIBREOFFICE_OPTIONS)}", "--outdir", folder]
        command = [PROGRAMS[writer] or writer, "--headless", *arguments, str(source.resolve())]
        subprocess.run(command, check=True, capture_output=True, timeout=TIMEOUT_SECONDS)
        return output.read_bytes()


if __name__ == "__main__":
    for file in Path(sys.argv[1]).glob("*.html"):
        for name in PROGRAMS:
            file.with_suffix(f".{name}.pdf").write_bytes(printed(file, name))
