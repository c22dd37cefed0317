"""What every feature uses: ids, names, the clock, settings, and the table of features."""
