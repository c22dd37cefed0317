"""Labelled texts, the accuracy of a semantic router on them, and thresholds that fit them."""
