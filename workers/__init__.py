"""Ready-made agents. With this file, `coordq.workers` also imports in an editable install."""
