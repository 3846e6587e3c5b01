"""Turns one page of a PDF into text. PDFium decides the order, and this adds the meaning that only position carries."""
