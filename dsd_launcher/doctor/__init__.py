"""`dsd doctor`: examination.py gathers facts, diagnosis.py turns them into findings, and report.py makes those fit to share."""
