"""Attached text files and PDFs: how messages carry them, and the extraction of their text."""
