"""Guesses that keep fields and models working which were written for releases before 0.4.0.

Those releases called a site's code in other ways than the ORM does. A class does not say which way it expects, so the modules
here read its bytecode, or try both ways.

This package is frozen. It changes only to keep released programs working: a class that it misjudges should be changed to
follow the ORM's rules.
"""
