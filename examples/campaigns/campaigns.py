"""Counts clicks and impressions for each campaign, by the minute and the hour, and plots the clicks.

    pip install redis pygal
    python examples/campaigns/campaigns.py 127.0.0.1:7100 clicks.svg

It simulates six hours of traffic, and replaces the series of an earlier run.
"""

import argparse
import math
import random
import time
from typing import Any

import pygal
import redis

MINUTE = 60_000
HOUR = 60 * MINUTE
DAY = 24 * HOUR
HOURS = 6
# Impressions in ten seconds, and the share of them that is clicked.
CAMPAIGNS = {"boots": (900, 0.04), "coats": (1500, 0.012), "scarves": (300, 0.025)}


def connect(node: str) -> Any:
    """Returns a cluster client, or in standalone mode a client of the leader."""
    options: dict[str, Any] = {"protocol": 3, "decode_responses": True}
    client: Any = redis.Redis.from_url(f"redis://{node}", **options)
    info = client.info()
    if info["cluster_enabled"]:
        return redis.RedisCluster.from_url(f"redis://{node}", **options)
    if info["role"] == "master":
        return client
    return redis.Redis(info["master_host"], info["master_port"], **options)


def create(client: Any, campaign: str, event: str) -> None:
    """The hash tag keeps a series and its sums in one slot."""
    key, labels = f"{{{campaign}}}:{event}", {"campaign": campaign, "event": event}
    client.delete(key, f"{key}:minute", f"{key}:hour")
    client.ts().create(key, retention_msecs=DAY, duplicate_policy="sum")
    for per, bucket, retention in [("minute", MINUTE, 30 * DAY), ("hour", HOUR, 0)]:
        client.ts().create(f"{key}:{per}", retention_msecs=retention, labels=labels | {"per": per})
        client.ts().createrule(key, f"{key}:{per}", "sum", bucket)


def simulate(client: Any, campaign: str, start: int) -> int:
    """Returns the number of clicks. A real application calls add(key, "*", 1) for each event."""
    (usual, rate), chance, total = CAMPAIGNS[campaign], random.Random(campaign), 0
    samples: list[tuple[str, int, int]] = []
    for offset in range(0, HOURS * HOUR, 10_000):
        impressions = round(usual * (1 + math.sin(offset / HOUR + usual) / 2))
        clicks = round(impressions * rate * chance.uniform(0.7, 1.3))
        total += clicks
        samples.append((f"{{{campaign}}}:impressions", start + offset, impressions))
        samples.append((f"{{{campaign}}}:clicks", start + offset, clicks))
    client.ts().madd(samples)
    return total


def query(client: Any, event: str, per: str) -> dict[str, list[tuple[int, float]]]:
    """The sums of all campaigns, from all shards. LATEST adds the bucket that is still open."""
    found = client.ts().mrange("-", "+", [f"event={event}", f"per={per}"], latest=True, with_labels=True)
    return {labels["campaign"]: rows for labels, _, rows in found.values()}


def main() -> None:
    parser = argparse.ArgumentParser(description="Clicks and impressions as time series")
    parser.add_argument("node", help="HOST:PORT of any node, in cluster or standalone mode")
    parser.add_argument("plot", help="the SVG file to write")
    args = parser.parse_args()
    client = connect(args.node)
    start, sent = (int(time.time() * 1000) // HOUR - HOURS) * HOUR, 0
    for campaign in CAMPAIGNS:
        create(client, campaign, "clicks")
        create(client, campaign, "impressions")
        sent += simulate(client, campaign, start)

    clicks, impressions = query(client, "clicks", "hour"), query(client, "impressions", "hour")
    for campaign, rows in clicks.items():
        for (hour, clicked), (_, shown) in zip(rows, impressions[campaign], strict=True):
            print(f"{campaign:8} {time.strftime('%H:%M', time.gmtime(hour // 1000))} {clicked:6.0f} clicks {shown:7.0f} impressions")
    print(f"{sum(value for rows in clicks.values() for _, value in rows):.0f} of {sent} clicks are in the hourly sums")

    plot = pygal.XY(title="Clicks per minute", x_title="hours", show_dots=False, height=320, js=[])
    for campaign, rows in query(client, "clicks", "minute").items():
        plot.add(campaign, [((minute - start) / HOUR, value) for minute, value in rows])
    plot.render_to_file(args.plot)


if __name__ == "__main__":
    main()
