"""How a client judges stages (health.py), and how a request finds a pipeline (search.py) within its wait (budget.py)."""
