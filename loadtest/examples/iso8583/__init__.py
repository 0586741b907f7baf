"""An ISO 8583 host, with terminals that retry and terminals that reverse."""
