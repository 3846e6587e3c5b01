"""Speed and accuracy of relaxed acceptance, and audit tolerances."""
