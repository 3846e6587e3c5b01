"""Writes fractions, roots and matrices as LaTeX does. A PDF has only their symbols, bars and brackets, each at some position.

Start at `folding.py`. The parts of each formula are folded into one span, from the narrowest outwards, so a fraction may hold a
root or lie in a matrix. `bars.py` finds fractions and roots, and `matrices.py` matrices, also those within
`drawn_brackets.py`. `parts.py` has the text meanwhile.

Lengths in ems are shares of the font's size.
"""
