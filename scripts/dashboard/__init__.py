"""Sample data for the dashboard, and the program that takes its screenshots."""
