"""Turns one page of a PDF into text. PDFium decides the order, and this adds the meaning that only position carries.

Start at `page.py`. `characters.py` reads the positioned text, `placement.py` moves table cells and comments to the line where a
reader sees them, and `writing.py` writes the lines. `bidi.py` and `shaping.py` restore the order of right-to-left and Indic
scripts, and `formulas/` the structure of fractions and matrices.
"""
