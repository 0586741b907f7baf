"""Finds the external programs that Kessai needs, or downloads them without root."""
