using System;

namespace Kvorum
{
    /// <summary>The proxy cannot start. The message names the cause, and contains no password.</summary>
    public sealed class KvorumProxyException : Exception
    {
        internal KvorumProxyException(string cause, Exception inner = null)
            : base("Kvorum's proxy cannot start: " + cause, inner)
        {
        }
    }
}
