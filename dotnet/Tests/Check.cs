using System;
using System.Diagnostics;
using System.Threading;

namespace Kvorum.Tests
{
    internal static class Check
    {
        internal const int TimeoutMs = 60000;

        internal static void That(bool condition, string failure)
        {
            if (!condition)
            {
                throw new InvalidOperationException(failure);
            }
        }

        internal static void Contains(string text, string part) => That(text != null && text.Contains(part), $"expected {part} in: {text}");

        internal static void Eventually(Func<bool> condition, string what)
        {
            Stopwatch waited = Stopwatch.StartNew();
            while (!condition())
            {
                That(waited.ElapsedMilliseconds < TimeoutMs, "timed out waiting until " + what);
                Thread.Sleep(10);
            }
        }
    }
}
