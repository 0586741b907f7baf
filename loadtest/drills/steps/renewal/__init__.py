"""Rehearses the merchants' side of a renewal: contracts, notices, status page and sales site."""
